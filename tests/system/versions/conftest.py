from tests.support.versions.fixtures import sources, start

__all__ = ["sources", "start"]
