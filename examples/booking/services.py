"""Stand-ins for a mail service and a payment provider. They only print what they are asked."""

from uuid import UUID


def send_mail(address: str, text: str) -> None:
    """Send a mail."""
    print(f"mail to {address}: {text}", flush=True)


def charge(hall: str, month: str, idempotency_key: UUID) -> None:
    """Collect a hall's monthly fee."""
    print(f"fee of {hall} for {month}, key {idempotency_key}", flush=True)


def refund(payment: str, idempotency_key: UUID) -> None:
    """Return a payment. A provider ignores a second request with the same key."""
    print(f"refund of {payment}, key {idempotency_key}", flush=True)
