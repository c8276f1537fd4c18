from tests.support.membership.world import make_world

__all__ = ["make_world"]
