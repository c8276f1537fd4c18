from tests.support.server.fixtures import database, own_state, server

__all__ = ["database", "own_state", "server"]
