"""Each proxy of the manual closes an idle HTTP connection before the server does.

Otherwise it could send a request on a connection that the server is closing. gRPC needs no such
limit, because the server announces the end of an HTTP/2 connection.
"""

import re
from math import ceil, log2

from pyesdb.config.settings import HTTP_KEEP_ALIVE_S
from tests.support.docs.commands import HOWTO

MANUAL = (HOWTO / "deploy-server.md").read_text("utf-8")
CADDY_DEFAULT_S = 120
NGINX_DEFAULT_S = 60
HAPROXY_DEFAULT_S = 5


def read_recipe(first_line: str) -> str:
    [recipe] = re.findall(rf"\n({re.escape(first_line)}\n.*?)```", MANUAL, re.DOTALL)
    return recipe


def read_seconds(text: str, directive: str, default_s: int) -> int:
    match = re.search(rf"\b{directive} ([^\s;]+)", text)
    return int(match[1].removesuffix("s")) if match else default_s


def test_caddy_closes_idle_connections_first() -> None:
    _, *routes = read_recipe("events.example.com {").split("reverse_proxy ")
    http_routes = [route for route in routes if "h2c://" not in route]
    assert http_routes
    for route in http_routes:
        assert read_seconds(route, "keepalive", CADDY_DEFAULT_S) < HTTP_KEEP_ALIVE_S, route


def test_nginx_closes_idle_connections_first() -> None:
    recipe = read_recipe("map $http_upgrade $pyesdb_connection {")
    [upstream] = re.findall(r"upstream pyesdb \{(.*?)\}", recipe, re.DOTALL)
    assert read_seconds(upstream, "keepalive_timeout", NGINX_DEFAULT_S) < HTTP_KEEP_ALIVE_S


def test_haproxy_closes_the_idle_connections_of_appends_first() -> None:
    """It closes half of its idle connections after each delay."""
    recipe = read_recipe("defaults\n    mode http")
    [connections] = re.findall(r"maxconn (\d+)", recipe)
    delays = ceil(log2(int(connections))) + 3  # HAProxy first lowers its estimate of the demand
    assert delays * read_seconds(recipe, "pool-purge-delay", HAPROXY_DEFAULT_S) < HTTP_KEEP_ALIVE_S
