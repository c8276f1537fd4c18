from tests.support.fake_s3 import fake_s3
from tests.support.s3 import s3, s3_port

__all__ = ["fake_s3", "s3", "s3_port"]
