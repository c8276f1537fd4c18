-- The periods of the stores' logs. Only the catalog of a cluster has this table (machine.periods).

-- name: create_log_records
CREATE TABLE log_record (
    version INTEGER PRIMARY KEY,    -- larger than that of every earlier change, of any store
    incarnation INTEGER NOT NULL UNIQUE,
    record BLOB NOT NULL            -- msgpack: log.periods.LogRecord
) STRICT;

-- name: log_record_version
SELECT version FROM log_record WHERE incarnation = ?;

-- name: set_log_record
INSERT OR REPLACE INTO log_record (version, incarnation, record) VALUES (?, ?, ?);

-- name: log_records_after
SELECT version, incarnation, record FROM log_record WHERE version > ? ORDER BY version;
