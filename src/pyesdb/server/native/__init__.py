"""The protocol of `pyesdb://` addresses: MessagePack over a WebSocket."""
