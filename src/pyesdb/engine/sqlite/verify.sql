-- Statements of `verify`, which read a page of rows at a time. Each one sees a single moment of the
-- file. The first one sets the bounds, so rows that are appended meanwhile are not read.

-- name: verify_events
SELECT e.position, e.stream, e.version, t.name, e.id, e.created, e.time, e.content_type, e.data,
    e.metadata, e.tags, e.digest, e.entry
FROM event e LEFT JOIN type t ON t.id = e.type
WHERE e.position > ? AND e.position <= ? ORDER BY e.position;

-- name: verify_streams_of
SELECT e.position, e.stream, e.version, s.name, s.swept, p.position
FROM event e LEFT JOIN stream s ON s.id = e.stream
    LEFT JOIN event p
    ON p.position = (SELECT position FROM by_stream WHERE stream = e.stream AND version = e.version - 1)
WHERE e.position > ? AND e.position <= ? AND (s.id IS NULL OR e.version < s.swept
    OR (p.position IS NULL AND e.version <> s.swept AND NOT (e.version <= s.first AND e.version > (
        SELECT first FROM pruned WHERE stream = e.stream AND last >= e.version - 1 ORDER BY last LIMIT 1
    ) IS TRUE))
    OR p.position > e.position)
LIMIT 1000;

-- name: verify_not_by_stream
SELECT e.position FROM event e WHERE e.position > ? AND e.position <= ? AND NOT EXISTS (
    SELECT 1 FROM by_stream i
    WHERE i.stream = e.stream AND i.version = e.version AND i.position = e.position)
LIMIT 1000;

-- name: verify_not_by_type
SELECT e.position FROM event e WHERE e.position > ? AND e.position <= ? AND NOT EXISTS (
    SELECT 1 FROM event i INDEXED BY event_by_type
    WHERE i.type = e.type AND i.position = e.position)
LIMIT 1000;

-- name: verify_not_by_tag
SELECT e.position, j.value FROM event e, json_each(
        iif(json_valid(CAST(e.tags AS TEXT)), CAST(e.tags AS TEXT), '[]')) j
    LEFT JOIN tag t ON t.name = j.value
WHERE e.position > ? AND e.position <= ? AND e.tags <> x''
    AND NOT EXISTS (SELECT 1 FROM by_tag x WHERE x.tag = t.id AND x.position = e.position)
LIMIT 1000;

-- name: verify_payload_row
SELECT path, value, position FROM event_payload WHERE path = ? AND value = ? AND position = ?;

-- name: verify_pruned_of
SELECT position, first, last, digest, kept FROM pruned
WHERE position > ? AND position <= ? AND kept IS NOT NULL;

-- name: verify_gone
SELECT coalesce(sum(last - first + 1), 0) FROM pruned
WHERE position > ? AND position < ? AND kept IS NULL;

-- name: verify_gone_sizes
SELECT last - first + 1, count(*) FROM pruned WHERE kept IS NULL AND position <= ? GROUP BY 1;

-- name: verify_pruned
SELECT p.position, p.stream, p.first, p.last, p.kept IS NULL, s.name, s.swept, s.first,
    (SELECT e.version FROM event e WHERE e.position = p.position AND e.stream = p.stream),
    (SELECT count(*) FROM event e
        WHERE e.position > p.position - (p.last - p.first) - 1 AND e.position <= p.position)
FROM pruned p LEFT JOIN stream s ON s.id = p.stream
WHERE p.position > ? AND p.position <= ? ORDER BY p.position LIMIT ?;

-- name: verify_by_stream
SELECT i.stream, i.version, i.position, e.position
FROM by_stream i LEFT JOIN event e NOT INDEXED
    ON e.position = i.position AND e.stream = i.stream AND e.version = i.version
WHERE (i.stream, i.version) > (?, ?) AND i.position <= ?
ORDER BY i.stream, i.version LIMIT ?;

-- name: verify_by_type
-- SQLite does not seek to the rowid in a row value, so each page would scan its type from the start.
SELECT i.type, i.position, e.position
FROM event i INDEXED BY event_by_type LEFT JOIN event e NOT INDEXED
    ON e.position = i.position AND e.type = i.type
WHERE i.type = ?1 AND i.position > ?2 AND i.position <= ?3
UNION ALL
SELECT i.type, i.position, e.position
FROM event i INDEXED BY event_by_type LEFT JOIN event e NOT INDEXED
    ON e.position = i.position AND e.type = i.type
WHERE i.type > ?1 AND i.position <= ?3
ORDER BY 1, 2 LIMIT ?4;

-- name: verify_by_tag
SELECT x.tag, x.position, EXISTS (
    SELECT 1 FROM event e, json_each(
        iif(json_valid(CAST(e.tags AS TEXT)), CAST(e.tags AS TEXT), '[]')) j
    WHERE e.position = x.position AND e.tags <> x'' AND j.value = t.name)
FROM by_tag x LEFT JOIN tag t ON t.id = x.tag
WHERE (x.tag, x.position) > (?, ?) AND x.position <= ?
ORDER BY x.tag, x.position LIMIT ?;

-- name: verify_by_payload
SELECT x.path, x.value, x.position, e.content_type, e.data
FROM event_payload x LEFT JOIN event e ON e.position = x.position
WHERE (x.path, x.value, x.position) > (?, ?, ?) AND x.position <= ?
ORDER BY x.path, x.value, x.position;

-- name: verify_streams
SELECT s.id, s.name, s.created, s.touched, s.state, s.first, s.swept,
    max((SELECT version FROM by_stream WHERE stream = s.id ORDER BY version DESC LIMIT 1),
        coalesce((SELECT max(last) FROM pruned WHERE stream = s.id), -1))
FROM stream s WHERE s.id > ? AND s.id <= ? ORDER BY s.id LIMIT ?;

-- name: verify_marks
SELECT seq, chain FROM mark WHERE seq > ? ORDER BY seq LIMIT ?;

-- name: verify_snapshots
SELECT n.rowid, n.source, n.stream, n.version, n.metadata, s.state,
    max(coalesce((SELECT version FROM by_stream WHERE stream = s.id ORDER BY version DESC LIMIT 1), -1),
        s.first - 1)
FROM snapshot n LEFT JOIN stream s ON s.name = n.stream
WHERE n.rowid > ? ORDER BY n.rowid LIMIT ?;

-- name: verify_subscriptions
SELECT id, name, clauses, settings FROM subscription WHERE id > ? ORDER BY id LIMIT ?;

-- name: verify_deliveries
SELECT d.subscription, d.position FROM delivery d LEFT JOIN subscription s ON s.id = d.subscription
    LEFT JOIN event e ON e.position = d.position
WHERE (d.subscription, d.position) > (?, ?)
    AND (s.id IS NULL OR e.position IS NULL OR e.stream <> d.stream)
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || d.subscription)
ORDER BY d.subscription, d.position LIMIT ?;

-- name: verify_event_keys
SELECT k.key, k.content, k.position,
    coalesce((e.stream, e.version, e.created) = (k.stream, k.version, k.time), k.version < s.first)
FROM event_key k LEFT JOIN event e ON e.position = k.position LEFT JOIN stream s ON s.id = k.stream
WHERE (k.key, k.content) > (?, ?) ORDER BY k.key, k.content LIMIT ?;

-- name: verify_effects
SELECT id, position, outcome, EXISTS (SELECT 1 FROM event e WHERE e.position = effect.position)
FROM effect WHERE id > ? ORDER BY id LIMIT ?;

-- name: verify_commands
SELECT id, digest, time, outcome FROM records WHERE (id, digest) > (?, ?) ORDER BY id, digest LIMIT ?;

-- name: state_row
SELECT value, head FROM state;

-- name: row_counts
SELECT (SELECT count(*) FROM snapshot), (SELECT count(*) FROM subscription);

-- name: repair_pages
SELECT name, path, pageno FROM dbstat;

-- name: repair_begin
SELECT position FROM event WHERE position < ? AND digest IS NOT NULL ORDER BY position DESC LIMIT 1;

-- name: repair_end
SELECT position FROM event WHERE position >= ? AND digest IS NOT NULL ORDER BY position LIMIT 1;

-- name: repair_totals
SELECT (SELECT count(*) FROM event), (SELECT count(*) FROM stream);

-- name: repair_snapshots
SELECT source, stream, version, data, content_type, metadata, created FROM snapshot;

-- name: repair_recorded
SELECT time, digest FROM command WHERE time IN (SELECT created FROM snapshot);
