"""Database handles, request bodies and responses for the HTTP API, gRPC and the console."""
