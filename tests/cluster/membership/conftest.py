from tests.support.membership.world import make_world
from tests.support.versions.fixtures import sources

__all__ = ["make_world", "sources"]
