from tests.support.shipping import site

__all__ = ["site"]
