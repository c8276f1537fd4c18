"""Times as people and programs write them, with what each means or why it must be refused."""

from datetime import UTC, datetime, timedelta

MEANT = datetime(2024, 1, 31, 14, 30, tzinfo=UTC)
NOW = MEANT + timedelta(minutes=10)
MIDNIGHT = MEANT.replace(hour=0, minute=0)

WITH_ZONE = {
    "2024-01-31T14:30:00Z": MEANT,
    "2024-01-31 14:30:00Z": MEANT,
    "2024-01-31t14:30z": MEANT,
    "2024-01-31 15:30:00+01": MEANT,
    "2024-01-31T20:00:00+05:30": MEANT,
    "2024-02-01T10:21:00+19:51": MEANT,
    "2024-02-01 10:21:00+19:51": MEANT,
    "2024-01-30t14:31:00.0-23:59": MEANT,
    "2024-01-31 09:30 \N{MINUS SIGN}0500": MEANT,
    "2024-01-31 14:30 UTC": MEANT,
    "2024-01-31 15:30 UTC+1": MEANT,
    "2024-01-31 14:30:00 +0000 UTC": MEANT,
    "2024-01-31 15:30:00.000000001 +0100 CET m=+0.019525040": MEANT,
    "2024-01-31 20:15:00 +0545 +0545": MEANT,
    "2024-01-31T15:30+01:00[Europe/Paris]": MEANT,
    "2024-01-31T14:30:00Z[UTC]": MEANT,
    "Wed Jan 31 2024 15:30:00 GMT+0100 (Central European Standard Time)": MEANT,
    "20240131T143000Z": MEANT,
    "2024-W05-3T14:30Z": MEANT,
    "2024-01-31T14:29:60Z": MEANT,
    "2024-01-31T14:30:00,250000999Z": MEANT + timedelta(seconds=0.25),
    "2024-01-31 14.30.00 UTC": MEANT,
    "31.01.2024 14:30 UTC": MEANT,
    "Wed, 31 Jan 2024 14:30:00 GMT": MEANT,
    "31 Jan 2024, 14:30:00 UTC": MEANT,
    "January 31, 2024 2:30\N{NARROW NO-BREAK SPACE}PM UTC": MEANT,
    "2024-01-31 02:30:00.000000 PM +00:00": MEANT,
    "2024-01-30T24:00Z": MIDNIGHT,
    "2024-01-31+01:00": MIDNIGHT - timedelta(hours=1),
}
WITHOUT_ZONE = {
    "2024-01-31 14:30": MEANT,
    "2024/1/31 9:05": MEANT.replace(hour=9, minute=5),
    "2024-01-31T14": MEANT.replace(minute=0),
    "2024-01-31 2pm": MEANT.replace(minute=0),
    "2024-01-31": MIDNIGHT,
}
"""With their meanings in UTC."""
FROM_NOW = {
    "9:05": MEANT.replace(hour=9, minute=5),
    "14:02 UTC": MEANT.replace(minute=2),
    "15:30+01:00": MEANT,
    "2:30 pm": MEANT,
    "10min ago": MEANT,
    "1h 10min ago": MEANT - timedelta(hours=1),
}
"""Only options and forms take these."""
REFUSED = {
    "2024-01-31 14.30": "14.30 is ambiguous",
    "2024-01-31 14.30 UTC": "14.30 is ambiguous",
    "2024-01-31T14,5Z": "14,5 is ambiguous",
    "2024-01-31T14:30.5Z": "14:30.5 is ambiguous",
    "2024-01-31 14-05": "14-05 is ambiguous",
    "2024-01-31-05:00": "time of day or an offset",
    "01/02/2024 14:30Z": "the day or the month may come first",
    "31.01.24 14:30Z": "year of four digits",
    "2024-02-30 14:30Z": "date 2024-02-30 does not exist",
    "2024-01-31 25:30Z": "25:30 does not exist",
    "2024-01-31 14:30 PM Z": "hour from 1 to 12",
    "2024-01-31 14:30 CST": "not a known time zone",
    "2024-01-31 14:30:00 +0100 UTC": "not a known time zone",
    "2024-01-31 09:00-10:00 CET": "not a known time zone",
    "2024-01-31T14:30:00[Europe/Paris]": "not a known time zone",
    "2024-01-31 14:30-17:00": "No time zone has the offset",
    "2024-01-31T14:30:00+24:00": "No time zone has the offset",
    "2024-01-31 14:30-15:00": "No time zone has the offset",
}
"""With a part of the cause."""
REFUSED_FROM_NOW = {
    "14.30": "14.30 is ambiguous",
    "2024-01-31 09:00:00-17:00": "No time zone has the offset",
    "3m ago": "minutes or months",
    "10 ago": "a number and a unit",
    "1 month ago": "a number and a unit",
}

TYPED: dict[str, datetime | str] = (
    {**WITH_ZONE, **WITHOUT_ZONE, **FROM_NOW} | REFUSED | REFUSED_FROM_NOW
)
"""What an option or a form in UTC must make of each text at `NOW`: the time, or the cause."""
SENT = TYPED | {"2024-01-31 09:00:00-17:00": MIDNIGHT + timedelta(hours=26)}
"""The same for a text that a program sends. If it is valid RFC 3339, it cannot be a range."""


def agrees(result: datetime | str, right: datetime | str) -> bool:
    """True if a result is the right time, or an error message with the right cause."""
    if isinstance(right, str):
        return isinstance(result, str) and right in result
    return result == right
