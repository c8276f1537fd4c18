-- Repeat later erasures in a draft that no other process uses (store.offline.draft_erasure).
-- The first two statements run after each tombstone. The others may scan whole tables.

-- name: erasures_after
SELECT * FROM erasure WHERE time > ?;

-- name: unremoved_erasures
SELECT kind, number, created FROM erasure e WHERE +kind IN (1, 2) AND time > ?
    AND created = (SELECT created FROM stream WHERE id = e.number)
    AND EXISTS (SELECT 1 FROM by_stream WHERE stream = e.number AND version <= e.last);

-- name: stream_keys
SELECT id, created, name FROM stream;

-- name: stream_with_key
SELECT name FROM stream WHERE id = ? AND created = ?;

-- name: event_with_key
SELECT stream, version, data, metadata FROM event WHERE position = ? AND created = ?;

-- name: contents_of_type
SELECT position, created, data, metadata FROM event
WHERE type = (SELECT id FROM type WHERE name = ?) AND position > ? ORDER BY position LIMIT 64;

-- name: drop_erased_deliveries
DELETE FROM delivery WHERE subscription IN (SELECT id FROM subscription)
    AND position IN (SELECT position FROM by_stream WHERE stream = ? AND version <= ?)
RETURNING subscription;
