"""Explains the cause of a failed request to a cloud bucket, and the remedy.

The cloud library reports the cause only as text. Our messages quote the server's message, or else
the library's, with secrets masked. They omit the rest of a response, which may repeat the request.
"""

import html
import os
import re

from pyesdb.model.access import mask_secrets
from pyesdb.model.error_text import private, to_message
from pyesdb.model.errors import AccessDenied, InvalidConfig, PyesdbError, Unavailable
from pyesdb.model.wording import printable

CONFIGURE = "configure"
"""The action that creates a client. It sends no request."""
_QUOTE_MAX = 600
_SECRET_VARIABLE = r"(?i)(AWS|AZURE|GOOGLE)_\w*(KEY|ACCESS_KEY_ID|SECRET|TOKEN)"
_SECRETS = (
    r"(?i:sig|signature|credential|token)=[^\s&]+",
    r"Bearer \S+",
    r"\bA[KS]IA[A-Z0-9]{16}\b",
    r"[A-Za-z0-9+/=%]{40,}",  # the secret or the token of a role, which no variable holds
    r'(?<=string )".*"',  # the library quotes a key file that it cannot decode
)
_NO_KEY = r"/latest/api/token|/computeMetadata/v1/|/metadata/identity/oauth2/"
_WRONG_KEY = "InvalidAccessKeyId|SignatureDoesNotMatch|InvalidTokenId|InvalidToken|ExpiredToken"
_MALFORMED_KEY = r"source: (InvalidAccessKey\b|MissingSasComponent|DecodeSasKey)"
_TIMEOUT = "kind: Timeout|source: TimedOut"
_REFUSES = "refuses a request"
_CAUSES = {
    _NO_KEY: (
        "needs credentials. The environment has none, and the machine's role did not provide any. "
        "Set the variables for the credentials, or check the role."
    ),
    r"InvalidCertificate\(\s*(NotValidForName|Expired|NotValidYet)": (
        "has a TLS certificate for another name, or for another time. Check the endpoint's host "
        "name, the certificate's dates and this machine's clock."
    ),
    r"InvalidCertificate\(": (
        "has a TLS certificate that this machine does not trust. Install the certificate of its "
        "authority, or name that file in SSL_CERT_FILE."
    ),
    r"InvalidMessage\(|AlertReceived\(": (
        "fails the TLS handshake. If the server has no TLS, begin its endpoint with http://."
    ),
    r"HTTP request (to an HTTPS server|was sent to HTTPS port)": (
        "needs TLS. Begin its endpoint with https://."
    ),
    r"BareRedirect|<Code>(PermanentRedirect|AuthorizationHeaderMalformed)<": (
        "is in another region. Add region=NAME to the URL, or correct it."
    ),
    r"<Code>(NoSuchBucket|ContainerNotFound)<": (
        "does not exist{reason}. Check the URL, or create the bucket."
    ),
    r"<Code>RequestTimeTooSkewed<": (
        "refuses the time of the request{reason}. Correct this machine's clock."
    ),
    r"<Code>(InvalidObjectState|BlobArchived)<": (
        "has archived an object{reason}. Retrieve it from the archive, and remove the lifecycle "
        "rule that has moved it there."
    ),
    rf"<Code>({_WRONG_KEY})<": (
        "does not accept the credentials{reason}. Check the key, its secret and the session token."
    ),
    r"status code: 507|<Code>\w*(QuotaExceeded|StorageFull)<": (
        "is full{reason}. Raise its quota, or free some space."
    ),
    r'"dns error"': (
        "is unreachable, because its host name is unknown. Check the endpoint and the region."
    ),
    r"kind: ConnectionRefused": (
        "is unreachable, because its server refuses the connection. Check the endpoint's port, and "
        "that the server runs."
    ),
    _TIMEOUT: "does not answer in time. Check the network, and the server's load.",
}
"""Maps patterns in the library's error text to messages. The first match wins."""


def status_of(error: Exception) -> int:
    """The HTTP status of a failed request; 0 if there was no answer.

    Azure accepts each batch of deletions, and reports the status of a failed part as its code.
    """
    match = re.search(r"(?:status(?: code)?|\(code): ([0-9]{3})\b", str(error))
    return int(match[1]) if match else 0


def is_range_refused(error: Exception) -> bool:
    """Whether a request for a range has failed where a request for the whole object would work."""
    pattern = r"source: (NotPartial|NoContentRange|ParseContentRange|UnexpectedRange)"
    return status_of(error) in (416, 501) or re.search(pattern, str(error)) is not None


def is_connection_lost(error: Exception) -> bool:
    """Whether the server has closed the connection without an answer."""
    pattern = r"kind: Interrupted|hyper::Error\(\s*IncompleteMessage"
    return re.search(pattern, str(error)) is not None


def is_throttled(error: Exception) -> bool:
    """Whether the server asks for a pause. A bulk deletion says so in a code for each object."""
    return status_of(error) in (429, 503) or "(code: SlowDown)" in str(error)


def is_refusal(error: PyesdbError) -> bool:
    """Whether an error of `explain` says that the bucket does not allow the request."""
    return not isinstance(error, Unavailable) or _REFUSES in str(error)


def is_timeout(error: Exception) -> bool:
    """Whether the server has stopped answering."""
    return re.search(_TIMEOUT, str(error)) is not None


def explain(error: Exception, label: str, action: str, scheme: str = "") -> PyesdbError:
    """Convert an error of the library. `label` names the bucket, and `action` the request."""
    converted, details = _classify(error, label, action), str(error)
    additions = _quote_cause(details)
    is_about_keys = isinstance(converted, AccessDenied) or action == CONFIGURE
    has_profile = scheme == "s3" and os.environ.get("AWS_PROFILE")
    if has_profile and (is_about_keys or re.search(_NO_KEY, details)):
        additions += " AWS_PROFILE is ignored: export the profile's keys as variables."
    return type(converted)(to_message(converted) + private(additions))


def _quote_cause(details: str) -> str:
    """Quote one line, without request ids and durations, so that a failure is logged only once."""
    answer = re.search(r"<Message>\s*([^<\n]+)|failed for key \S+: (.+) \(code: ", details)
    if answer:
        source, text = "server", html.unescape(answer[1] or answer[2])
    else:
        source, text = "library", re.split(r"[\n<{]", details)[0]
        text = re.sub(r"Error performing \w+ \S+ in .*? - ", "", text)
    values = [value for name, value in os.environ.items() if re.fullmatch(_SECRET_VARIABLE, name)]
    for secret in sorted(filter(None, values), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = mask_secrets(re.sub("|".join(_SECRETS), "***", text)).strip(" :.\r")
    return text and f' The {source} says: "{printable(text[:_QUOTE_MAX])}".'


def _classify(error: Exception, label: str, action: str) -> PyesdbError:
    details, status = str(error), status_of(error)
    # A refused deletion has the status 200, and a code for each object.
    match = re.search(r"<Code>(\w+)</Code>|\(code: ([A-Za-z]\w*)\)", details)
    code = (match[1] or match[2]) if match else ""
    facts = " ".join(str(fact) for fact in (status, code) if fact)
    reason = facts and f" ({facts})"
    is_denial = type(error).__name__ in ("PermissionDeniedError", "UnauthenticatedError")
    is_denial |= status in (401, 403) or code.startswith(("AccessDenied", "BlobImmutable"))
    is_denial |= status == 409 and "is immutable" in details  # a part of a batch has no such code
    if re.search(_MALFORMED_KEY, details):
        return InvalidConfig(
            label + " has a malformed account key or SAS token. Copy it again, without quotes."
        )
    if action == CONFIGURE:
        return InvalidConfig(
            label + " has missing or invalid settings. Check the URL, and the variables for the "
            "credentials."
        )
    for pattern, text in _CAUSES.items():
        if re.search(pattern, details):
            kind = AccessDenied if is_denial else Unavailable
            return kind(label + " " + text.format(reason=reason))
    if is_denial:
        return AccessDenied(
            label + f" denies access{reason}. Check the credentials, and their right to {action}."
        )
    if status == 501:
        return InvalidConfig(label + f" cannot {action}{reason}. Use another server.")
    if is_throttled(error) or status >= 500:
        return Unavailable(label + f" is overloaded or failing{reason}. Try again later.")
    if reason:
        return Unavailable(
            label + f" {_REFUSES} to {action}{reason}. Look up that code in the manual of "
            "its provider."
        )
    return Unavailable(label + " is unreachable. Check its endpoint, its region and the network.")
