from tests.support.fake_s3 import fake_s3
from tests.support.shipping import site

__all__ = ["fake_s3", "site"]
