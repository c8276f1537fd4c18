from tests.support.encryption.fixtures import keys, open_db

__all__ = ["keys", "open_db"]
