"""Every limit with its reason. A setting may only lower the limit that names it."""

EVENT_BYTES_MAX = 1 << 20
"""One event (data, metadata, names), 1 MiB: a page of events stays in memory."""

APPEND_EVENTS_MAX = 10_000
"""One call: the longest time (tens of milliseconds) for which one call may block a store."""

APPEND_BYTES_MAX = 4 << 20
"""One call as encoded, 4 MiB: one message of a replicated log."""

STREAM_NAME_BYTES_MAX = 512
"""Each name is a key in an index."""

TYPE_BYTES_MAX = 255
"""Each type is a key in an index; long enough for the name of a class or a topic."""

TAG_BYTES_MAX = 512
"""Each tag is a key in an index."""

CONTENT_TYPE_BYTES_MAX = 255
"""Stored with each event that is not JSON."""

SOURCE_BYTES_MAX = 512
"""Names of sources, of snapshots and of subscriptions: keys of small tables."""

TAGS_MAX = 100
"""Tags of one event: each is an index row."""

CLAUSES_MAX = 1_000
"""Alternatives of one selector after & and | are multiplied out."""

SELECTOR_NAMES_MAX = 10_000
"""Streams, types and tags in one selector: each is a bound parameter."""

CONDITION_SCAN_MAX = 200_000
"""Index rows that one append condition may examine while it holds the store."""

CLAIM_EVENTS_MAX = 1_000
"""Events of one claim: a few milliseconds, and one page of a consumer."""

FEED_CONSUMERS_MAX = 100
"""Consumers of a worker for which a node claims events. With more, the worker polls for all."""

SUBSCRIPTION_WINDOW_MAX = 10_000
"""In flight over all consumers of a subscription: each claim reads all of them."""

SUBSCRIPTION_RETRIES_MAX = 1_000
"""A higher number would in practice mean endless retries."""

ACK_TIMEOUT_MIN_US = 100_000
"""A claim must be stored within a quarter of it, even on a busy disk, or it is returned unseen."""

ACK_TIMEOUT_MAX_US = 86_400_000_000
"""A day. More is a mistake in the unit, and a lost consumer would hold its events for that long."""

REASON_CHARACTERS_MAX = 2_000
"""A nack's reason. Longer text is truncated, as it is stored with each unacknowledged event."""

SELECTOR_BYTES_MAX = 1 << 20
"""The selector of one condition or subscription as encoded, 1 MiB: it travels with the command."""

COMMAND_BYTES_MAX = 5 << 20
"""One command as encoded, 5 MiB: its events, the names of its streams, its condition."""

ENTRY_BYTES_MAX = 11 << 19
"""One entry, 5.5 MiB: a message of a replicated log has 6 MiB. An entry has either commands of up
to BATCH_BYTES_MAX or a single larger one, and those that the catalog requires.
"""

BATCH_COMMANDS_MAX = 1_000
BATCH_EVENTS_MAX = 10_000
BATCH_BYTES_MAX = 4 << 20
"""The limits of one log entry. A larger single command is refused earlier."""

QUEUE_CALLS_MAX = 10_000
QUEUE_BYTES_MAX = 32 << 20
"""The limits of one store's write queue. Further callers wait for space until their deadline."""

TIMEOUT_MAX_S = 120.0
"""Seconds. More is a mistake in the unit."""

EXPIRES_US = 120_000_000
"""A command is refused if it arrives this much log time after its creation."""

DEDUP_WINDOW_S = 900.0
DEDUP_WINDOW_MIN_S = 600.0
"""A command may arrive 120 s after its creation, and a repetition must still find its record."""

CONNECTIONS_MAX = 10_000
"""Lower if the server's limit of open files is below 40,000. One token may use at most half."""

CLIENT_CALLS_MAX = 1024
CLIENT_BYTES_MAX = 16 << 20
"""Bounds the server's memory. It stops receiving from a client that has twice as much in flight."""

TOKEN_BYTES_MAX = 128 << 20
"""Beyond it, only clients without a call in flight may send one."""

CLIENT_UNREAD_BYTES_MAX = 16 << 20
"""An answer can have megabytes, so the server pauses a connection until its client reads."""

TOKEN_UNREAD_BYTES_MAX = 64 << 20
"""Beyond it, only clients that have read everything get another large answer."""

TOKEN_LIFETIME_MAX_S = 3660 * 86_400
"""A longer lifetime is probably a timestamp, or in milliseconds. A date may be later."""

TOKEN_WARNING_S = 14 * 86_400
"""This long before a token expires, lists, the console and `doctor` warn."""

CLIENT_HELLO_MAX_S = 10.0
CLIENT_READ_MAX_S = 60.0
"""A client that is stuck must not keep its connection and its memory."""

CLIENT_SUBSCRIPTIONS_MAX = 4096
"""Counted over all stores. The server keeps a waiter for each one."""

CONTROL_CALL_BYTES_MAX = 64 << 10
"""A watch, a job or the lookup of a store. The server decodes these on its event loop."""

REDACTION_PATHS_MAX = 100
REDACTION_DEPTH_MAX = 16
"""A step of a redaction holds the store while it scans an event once for each key of a path."""

SQL_TEXT_BYTES_MAX = 64 << 10
"""A statement with its parameters. It stays in the server's memory while it waits for its turn."""

SQL_CPU_MAX_S = 2.0
"""A running statement delays other statements, and prevents a reset of the store's WAL."""

SQL_MEMORY_BYTES_MAX = 256 << 20
"""Rows are sorted and grouped in memory, so that a statement writes no file."""

SQL_ROWS_MAX = 1_000
SQL_COLUMNS_MAX = 100
SQL_RESULT_BYTES_MAX = 4 << 20
"""A result is one message."""

SQL_PROCESSES_MAX = 2
"""Each statement can occupy a CPU. A token runs one statement at a time."""

POSITION_MAX = 2**62

FIRST_VERSION_MAX = 1 << 36
"""The highest version at which a stream may begin. The sum over all streams must fit 64 bits."""

SUBSCRIPTION_CUSTOM_BYTES_MAX = 16 << 10
"""Bytes of a subscription's custom metadata. Each claim reads it, together with the settings."""
