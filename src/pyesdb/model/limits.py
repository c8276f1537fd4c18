"""All limits, each with its reason. A setting can lower its limit, but not raise it."""

EVENT_BYTES_MAX = 1 << 20
"""One event (data, metadata, names), 1 MiB: a page of events stays in memory."""

APPEND_EVENTS_MAX = 10_000
"""One call. This limits the time for which a call blocks a store."""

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
"""The clauses of one selector, after & and | are expanded into disjunctive form."""

SELECTOR_NAMES_MAX = 10_000
"""Streams, types and tags in one selector: each is a bound parameter."""

CONDITION_SCAN_MAX = 200_000
"""The index rows that one append condition may examine while it holds the store's write lock."""

CLAIM_EVENTS_MAX = 1_000
"""The events of one claim, which takes a few milliseconds and fills one page of a consumer."""

FEED_CONSUMERS_MAX = 100
"""A node claims events for at most this many consumers of a worker. With more, the worker polls."""

SUBSCRIPTION_WINDOW_MAX = 10_000
"""The events in flight over all consumers of a subscription. Each claim reads all of them."""

SUBSCRIPTION_RETRIES_MAX = 1_000
"""A higher number would in practice mean endless retries."""

ACK_TIMEOUT_MIN_US = 100_000
"""Even on a busy disk, a claim must commit within a quarter of this, or its events are returned."""

ACK_TIMEOUT_MAX_US = 86_400_000_000
"""One day. A larger value is probably in the wrong unit, and delays a lost consumer's events."""

REASON_CHARACTERS_MAX = 2_000
"""A nack's reason. Longer text is truncated, as it is stored with each unacknowledged event."""

SELECTOR_BYTES_MAX = 1 << 20
"""The selector of one condition or subscription as encoded, 1 MiB: it travels with the command."""

COMMAND_BYTES_MAX = 5 << 20
"""One command as encoded, 5 MiB: its events, the names of its streams, its condition."""

ENTRY_BYTES_MAX = 11 << 19
"""One entry, 5.5 MiB, to fit a 6 MiB message of a replicated log. An entry holds commands up to
BATCH_BYTES_MAX or one larger command, plus the commands that the catalog requires.
"""

BATCH_COMMANDS_MAX = 1_000
BATCH_EVENTS_MAX = 10_000
BATCH_BYTES_MAX = 4 << 20
"""The limits of one log entry. A larger single command is refused earlier."""

QUEUE_CALLS_MAX = 10_000
QUEUE_BYTES_MAX = 32 << 20
"""The limits of one store's write queue. Further callers wait for space until their deadline."""

TIMEOUT_MAX_S = 120.0
"""A larger timeout is probably in milliseconds instead of seconds."""

EXPIRES_US = 120_000_000
"""A command is refused if it arrives this much log time after its creation."""

DEDUP_WINDOW_S = 900.0
DEDUP_WINDOW_MIN_S = 600.0
"""A command may arrive 120 s after its creation, and a retry must still find its record."""

PROCESSES_MAX = 32
"""The largest value of `pyesdb serve --processes`."""
CONNECTIONS_MAX = 10_000
"""Reduced if the server may open fewer than 40,000 files. One token may use at most half."""

CLIENT_CALLS_MAX = 1024
CLIENT_BYTES_MAX = 16 << 20
"""Bounds the server's memory. It stops receiving from a client that has twice as much in flight."""

TOKEN_BYTES_MAX = 128 << 20
"""Beyond this size, a token's client may send a call only if it has none in flight."""

CLIENT_UNREAD_BYTES_MAX = 16 << 20
"""An answer can have megabytes, so the server pauses a connection until its client reads."""

TOKEN_UNREAD_BYTES_MAX = 64 << 20
"""Beyond this size, a token's client gets a large answer only after reading all earlier ones."""

TOKEN_LIFETIME_MAX_S = 3660 * 86_400
"""A longer lifetime is probably a timestamp, or in milliseconds. An expiry date may be later."""

TOKEN_WARNING_S = 14 * 86_400
"""Token lists, the console and `doctor` warn this long before a token expires."""

CLIENT_HELLO_MAX_S = 10.0
CLIENT_READ_MAX_S = 60.0
"""A client that is stuck must not keep its connection and its memory."""

CLIENT_SUBSCRIPTIONS_MAX = 4096
"""Counted over all stores. Past this number, a change wakes all consumers of its store."""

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
"""A result must fit into one message."""

SQL_RAISED_ROWS_MAX = 1_000_000
"""The server holds a whole result in memory, where each row takes about 100 bytes more."""

SQL_PROCESSES_MAX = 2
"""Each statement can occupy a CPU. A token runs one statement at a time."""

POSITION_MAX = 2**62

FIRST_VERSION_MAX = 1 << 36
"""The highest version at which a stream may begin. The sum over all streams must fit 64 bits."""

SUBSCRIPTION_CUSTOM_BYTES_MAX = 16 << 10
"""Bytes of a subscription's custom metadata. Each claim reads it, together with the settings."""
