"""Recognizes the address of a server where the path of a directory is expected.

Almost any text is a legal path. Without this check, a program with a mistyped address would create
a local database and acknowledge events that its server never receives.
"""

import os
import re

from pyesdb.model.errors import InvalidTarget, RequestError
from pyesdb.platform import IS_WINDOWS

_WRAPPING = r"""\A(?:[\s\ufeff\u200b"'`\u2018\u2019\u201c\u201d<(\\=]|[A-Z_]+=)+"""
"""Matches stray leading characters left by copying or bad quoting."""
_HOST = r"(?:[\w.-]+|\[[0-9a-f:.]+\])"
_LOCAL_OR_IP = r"(?:localhost|\d{1,3}(?:\.\d{1,3}){3}|\[[0-9a-f:.]+\])"
_PORT = r"(?:80|\d{3,5})"
"""Matches a port. 80 is the only two-digit port, because others may be the minutes of a time."""
_END = r"""(?:[,/?\s"'`]|\Z)"""
_RELATIVE = r"(?![./~])"
_SLASHES = r"(?:pyesdb;?/+|:?//)?"
"""Matches the remains of a mistyped scheme."""

_CERTAIN = r"(?i)\A[a-z][\w+.:-]*://|(?<![\w.-])pyesdb:[/\\]|pyesdb_[\w-]{43}@"
"""Matches a leading scheme. `pyesdb:/` and a token match anywhere, because paths may be joined."""
_LIKELY = "(?i)" + "|".join(
    (
        r"[a-z][a-z0-9+.-]+:/",  # pathlib has merged the slashes of a scheme
        r"pyesdb:",
        r"pyesdb_[\w-]{43}\s*\Z",  # only the token
        rf"[0-9a-f]{{32,}}@{_HOST}{_END}",  # the secret of a cluster, and a host
        rf"{_RELATIVE}.*@{_HOST}:{_PORT}{_END}",
        rf"{_SLASHES}(?:{_LOCAL_OR_IP}|\w[\w.-]*\.[a-z]+):{_PORT}{_END}",
        rf"{_SLASHES}(?:[\w.-]+,)*{_HOST}:2115{_END}",
        rf"{_RELATIVE}.*[?&](?:tls|tls_ca|consistency|spread|path)=",
    )
)
_LIKELY_AS_URL = (
    rf"(?i){_RELATIVE}(?:[^/]*@|(?:{_HOST}:{_PORT}|{_LOCAL_OR_IP}|(?:[\w-]+\.){{2,}}[a-z]+){_END})"
)
"""Names that are valid for a directory, but most likely mean a host in PYESDB_URL."""
_ON_A_DRIVE = r"(?i)[a-z]:[/\\](?!.*pyesdb_[\w-]{43})[^:]*\Z"
"""Matches an absolute Windows path, unless an address or a token was appended to it."""
_SCHEME = r"(?i)([a-z][a-z0-9+.:-]{1,30}):/"
_BUCKET = (
    r"(?i)[a-z][\w+.-]+:(?!\d\d)"  # rclone's `remote:path` and an ARN, but no drive and no time
    r"|(?:s3|gs|az|file);?//"
    r"|[\w.-]*\b(?:amazonaws|googleapis|cloudflarestorage|backblazeb2)\.com(?:/|\Z)"
    r"|[\w.-]*\.core\.windows\.net(?:/|\Z)"
)
"""Matches the bucket syntax of other programs, and a URL that lacks its colon."""


def looks_like_a_bucket(path: str) -> bool:
    """True if a path for backups is more likely a bucket. An existing directory is accepted."""
    return bool(re.match(_BUCKET, re.sub(_WRAPPING, "", path))) and not os.path.isdir(path)


def looks_like_an_address(path: str) -> bool:
    """True if a path is more likely an address than the name of a directory.

    An existing directory is accepted. If its name is certainly an address, however, a typo has
    created it, so the path must begin with `/`, `./` or `../`.
    """
    is_url = path == os.environ.get("PYESDB_URL")
    if not (is_url or any(part in path for part in (":", "@", "?", "pyesdb_"))):
        return False  # compiling the patterns would slow down each start
    if IS_WINDOWS and re.match(_ON_A_DRIVE, path):
        return False
    text = re.sub(_WRAPPING, "", path)
    if re.search(_CERTAIN, text):
        return not (path.startswith(("/", "./", "../")) and os.path.isdir(path))
    is_likely = re.match(_LIKELY, text) or (is_url and re.match(_LIKELY_AS_URL, text))
    return bool(is_likely) and not os.path.isdir(path)


def check_not_an_address(path: str) -> None:
    """Raise InvalidTarget if a path looks like an address. The error does not show the path."""
    if not looks_like_an_address(path):
        return
    text = re.sub(_WRAPPING, "", path)
    if os.path.isdir(path):
        state = (
            "A directory of that name may hold events that the server lacks. Rename and export it"
        )
    elif re.search(_CERTAIN, text):
        state = "Nothing was created."
    else:
        state = "Nothing was created. For a directory of that name, begin the path with ./"
    raise InvalidTarget(f"{_describe_mistake(path, text)}. {state}")


def check_local_file(path: str) -> None:
    """Raise RequestError if the path of a file is an address. The error does not show the path.

    The check is skipped if the file's directory exists.
    """
    if looks_like_an_address(path) and not os.path.isdir(os.path.dirname(path) or "."):
        raise RequestError(
            "The path of the file is an address. Nothing was read or written. Use a local path."
        )


def _describe_mistake(path: str, text: str) -> str:
    """Describe what is wrong with a path. `text` is the path with `_WRAPPING` stripped."""
    scheme = re.match(_SCHEME, text)
    if scheme and scheme[1].lower() != "pyesdb":
        return (
            f'{scheme[1]}:// is not supported. In PyESDB a target is a directory, ":memory:", or '
            "the address of a server (pyesdb://HOST)"
        )
    if not text.lower().startswith("pyesdb://"):
        if "pyesdb:/" in text.lower():
            return (
                "The address of a server was changed into a path, for example by pathlib. Pass the "
                "address as plain text that begins with pyesdb://"
            )
        return "This looks like the address of a server. Write it as pyesdb://[TOKEN@]HOST[:PORT]"
    if text != path:
        return (
            "The address has quotes, spaces or other characters before pyesdb://. Remove them "
            "(`docker --env-file` keeps the quotes of a value)"
        )
    return "This is the address of a server, but the path of a directory is needed here"
