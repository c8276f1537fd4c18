"""Tests each kind of request that a backup needs, before shipping starts.

A server may accept every write, but ignore its precondition or refuse to read it back. Without the
probe, the operator would find out only during a restore.
"""

from contextlib import suppress
from io import BytesIO
from typing import NamedTuple

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import Bucket, DamagedObjectError
from pyesdb.engine.shipping.cloud_errors import is_refusal
from pyesdb.model.errors import AccessDenied, InvalidConfig, PyesdbError

CANNOT_DELETE = (
    "The bucket refuses deletions. Shipping continues, but nothing expires, nothing can be erased, "
    "and restores get slower. Grant the right to delete objects."
)
KEEPS_DELETED = (
    "The bucket keeps deleted objects, because it has versioning or Object Lock. Shipping "
    "continues, but an erasure leaves the data in older versions. Add a rule that expires them."
)
_ATTEMPTS = 3
"""Another shipper's probe may delete the object meanwhile, so one failure proves nothing."""


class Findings(NamedTuple):
    """The limitations of a bucket that is usable for backups."""

    can_delete: bool
    keeps_deleted: bool
    """Whether deleted objects remain as older versions. Soft delete cannot be detected."""
    outage: str = ""
    """Why the deletion has failed, unless the bucket has refused it."""

    @property
    def warnings(self) -> tuple[str, ...]:
        """The findings as advice for the operator."""
        texts = {
            self.outage or CANNOT_DELETE: not self.can_delete,
            KEEPS_DELETED: self.keeps_deleted,
        }
        return tuple(text for text, applies in texts.items() if applies)


def probe(bucket: Bucket, node: str) -> Findings:
    """Write, overwrite, read, list and delete one object. Raises InvalidConfig for a defect.

    The object's name depends only on `node`, so a bucket that denies deletions does not fill up.
    """
    name, content = objects.probe_name(node), objects.to_frame(b"probe")
    version = flaw = ""
    for _ in range(_ATTEMPTS):
        version = _write(bucket, name, content)
        if not (flaw := _find_defect(bucket, name, content)):
            break
    error = _try_delete(bucket, name)
    if flaw:
        raise InvalidConfig(f"The bucket's server {flaw}. Nothing was shipped. Use another server.")
    if error is not None and not is_refusal(error):
        return Findings(
            can_delete=False, keeps_deleted=False, outage=f"A test deletion has failed. {error}"
        )
    can_delete = error is None
    keeps_deleted = bucket.keeps_version(name, version, is_deleted=can_delete)
    if keeps_deleted and objects.VERSIONED not in bucket.names(objects.LOG):
        bucket.create(objects.VERSIONED, content)  # the versions stay if versioning is suspended
    return Findings(can_delete, keeps_deleted)


def _write(bucket: Bucket, name: str, content: bytes) -> str:
    """Upload the probe, and return its version. Some servers deny replacing an earlier probe."""
    try:
        return bucket.upload(name, BytesIO(content))
    except AccessDenied:
        if name not in bucket.names(objects.LOG):
            raise
        return ""


def _find_defect(bucket: Bucket, name: str, content: bytes) -> str:
    is_replaced = False
    with suppress(AccessDenied):  # the server may check the right to overwrite first
        is_replaced = bucket.create(name, content)
    if is_replaced:
        return "ignores conditional writes (If-None-Match), so two shippers could lose changes"
    try:
        is_readable = b"".join(bucket.read(name, 2 * len(content))) == content
    except DamagedObjectError:
        is_readable = False
    if not is_readable:
        return "does not return an object that it has just stored"
    if name not in bucket.names(objects.LOG):
        return "does not list an object that it has just stored"
    return ""


def _try_delete(bucket: Bucket, name: str) -> PyesdbError | None:
    try:
        bucket.delete([name])
    except PyesdbError as error:  # shipping works without deletions
        return error
    return None
