"""Reads the health checks and metrics of a server."""

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from pyesdb.server.app import App


async def get(application: App, path: str, token: str = "", accept: str = "") -> tuple[int, str]:
    """The status and the text of an HTTP answer."""
    sent: list[Any] = []

    async def receive() -> Any:
        return {"type": "http.request"}

    async def send(message: Any) -> None:
        sent.append(message)

    headers = [(b"authorization", f"Bearer {token}".encode()), (b"accept", accept.encode())]
    scope = {"type": "http", "method": "GET", "path": path, "headers": headers}
    await application(scope, receive, send)
    return sent[0]["status"], sent[1]["body"].decode()


def samples(text: str) -> dict[tuple[str, ...], float]:
    """The value of each series, by its name and its labels in the order of their names."""
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
