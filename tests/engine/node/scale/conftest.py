from tests.support.scale.fixtures import crowd, not_replayed

__all__ = ["crowd", "not_replayed"]
