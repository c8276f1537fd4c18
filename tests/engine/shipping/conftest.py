from tests.support.fake_s3 import fake_s3
from tests.support.shipping import empty_site, site

__all__ = ["empty_site", "fake_s3", "site"]
