"""A request for each route of the HTTP API. In this order, all of them succeed on a new store."""

from collections.abc import Iterator
from typing import Any

import httpx

from pyesdb.server.http.routing import Route
from pyesdb.server.http.table import ROUTES
from tests.support.operation_examples import http_requests

BY_NAME = {route.name: route for route in ROUTES}


class Tour:
    """The examples for one store. All names and data contain the store's id."""

    def __init__(self, store_id: str, node: str = "a", **settings: Any) -> None:
        self.id, self._node, self._settings = store_id, node, {"allow_redaction": True} | settings
        self._lease, self._backup = "none", b"none"

    def examples(self) -> dict[str, dict[str, Any]]:
        """The arguments of `httpx.Client.stream` by route; `store` replaces the id in the path."""
        own = self.id
        stream, name = {"stream": f"{own}-stream"}, {"name": f"{own}-name"}
        snapshot = {**stream, "source": own, "version": 0}
        events = [{"type": f"{own}-type", "data": f"{own}-data"}] * 3
        append = {"events": events, "tracking": {"source": own, "position": 1}}
        parking = [{"position": 1, "action": "park", "reason": own}]
        operations = http_requests(own)
        operations["create_store"]["json"] |= {
            key: value for key, value in self._settings.items() if value is not None
        }
        operations["restore_backup"]["content"] = self._backup
        return {
            "get_about": {},
            "get_openapi": {},
            "create_store": operations["create_store"],
            "append_to_stream": {
                "params": stream,
                "json": append,
                "headers": {"Idempotency-Key": own},
            },
            "append_to_store": {"json": {"appends": [{"stream": None, "events": events}]}},
            "get_outcome": {"params": {"key": own}},
            "get_tracked": {"params": {"source": own}},
            "read_stream": {"params": stream},
            "read_store": {},
            "read_selected": {"json": {"select": []}},
            "get_event": {},
            "get_event_data": {},
            "follow": {},
            "get_stream": {"params": stream},
            "update_stream": {"params": stream, "json": {"max_count": 9}},
            "record_snapshot": {"params": snapshot, "json": {"data": own}},
            "list_snapshots": {},
            "get_snapshot": {"params": snapshot},
            "create_subscription": {"params": name, "json": {"ack_timeout": 600}},
            "list_subscriptions": {},
            "get_subscription": {"params": name},
            "update_subscription": {"params": name, "json": {"window": 9}},
            "claim_events": {"params": name, "json": {"limit": 1}},
            "settle_events": {"params": name, "json": {"lease": self._lease, "nack": parking}},
            "list_parked": {"params": name},
            "list_types": {},
            "list_streams": {},
            "run_sql": {"json": {"sql": "SELECT * FROM events ORDER BY position"}},
            "verify_store": {},
            "list_clients": {},
            "list_workers": {},
            "list_projections": {},
            "add_token": {"params": name, "json": {"stores": [own], "may": ["read"]}},
            "list_tokens": {},
            **operations,
            # From "recover_store" on, the examples take away what the others have made.
            "replay_parked": {"params": name, "json": {"all": True}},
            "discard_parked": {"params": name, "json": {"all": True}},
            "reset_subscription": {"params": name, "json": {"after": 0}},
            "delete_subscription": {"params": name},
            "delete_snapshot": {"params": snapshot},
            "redact_events": {"json": {"positions": [1], "whole_data": 0, "reason": "tour"}},
            "truncate_stream": {"params": stream, "json": {"before_version": 1}},
            "recover_stream": {"params": stream},
            "delete_stream": {"params": stream},
            "scavenge_store": {},
            "erase_person": {
                "json": {
                    "person": "7",
                    "streams": [*stream.values()],
                    "reason": "tour",
                    "with_copies": False,
                }
            },
            "rotate_token": {"params": name},
            "delete_token": {"params": name},
            "get_cluster": {},
            "drain_node": {"params": {"node": self._node, "drained": "false"}},
            "upgrade_cluster": {},
            "add_nodes": {"params": {"nodes": "never-started=127.0.0.1:1:2"}},
            "get_members": {},
            "remove_nodes": {"params": {"nodes": "never-started"}},
        }

    def routes(self, before: str = "") -> Iterator[Route]:
        """All routes of the table in the order of the examples, or those before one of them."""
        assert self.examples().keys() == BY_NAME.keys(), "each route needs an example"
        for name in self.examples():
            if name == before:
                return
            yield BY_NAME[name]

    def send(self, client: httpx.Client, route: Route, **additions: Any) -> httpx.Response:
        """Send the example of a route. An event stream is read until it has caught up.

        `additions` are merged into its `params`, `json` and `headers`.
        """
        arguments = self.examples()[route.name]
        arguments |= {name: arguments.get(name, {}) | more for name, more in additions.items()}
        path = route.path.format(store=arguments.pop("store", self.id), position=1)
        content = b""
        with client.stream(route.method, path, **arguments) as streamed:
            for part in streamed.iter_bytes():
                content += part
                if b"event: caught_up" in content:
                    break
        response = httpx.Response(streamed.status_code, headers=streamed.headers, content=content)
        if response.is_success and route.name == "claim_events":
            self._lease = response.json()["lease"]
        elif response.is_success and route.name == "download_backup":
            self._backup = content
        elif response.is_success and route.name == "recover_store":
            client.delete(f"/stores/{self.id}-copy")  # the next example erases it
        return response

    def fill(self, client: httpx.Client) -> None:
        """With an administrator's client: make a store that has something of every kind."""
        for route in self.routes(before="recover_store"):
            response = self.send(client, route)
            assert response.is_success, (route.name, response.text)
