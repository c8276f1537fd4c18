from tests.support.transfer.fixtures import shared, store, two

__all__ = ["shared", "store", "two"]
