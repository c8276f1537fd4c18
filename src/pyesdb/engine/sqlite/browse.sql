-- Statements of `store.reading.browsing`. `length` of a blob reads only the header of its row.

-- name: has_system_streams
SELECT EXISTS (SELECT 1 FROM stream WHERE name >= '$' AND name < '%' AND name <> '$events');

-- name: event_to_match
SELECT s.name, t.name, e.tags, iif(?2, e.data, x'')
FROM event e JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type WHERE e.position = ?1;

-- name: event_texts
SELECT s.name, t.name, e.id, e.tags, e.metadata, e.data
FROM event e JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type WHERE e.position = ?;

-- name: visible_event
SELECT 1 FROM event e JOIN stream s ON s.id = e.stream WHERE e.position = ? AND e.version >= s.first;

-- name: preview
SELECT s.name, e.version, t.name, e.type, e.id, e.created, e.time, e.content_type,
    iif(length(e.data) <= ?2, e.data, NULL), length(e.data),
    iif(length(e.metadata) <= ?2, e.metadata, NULL), length(e.metadata), e.tags
FROM event e JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type WHERE e.position = ?1;

-- name: event_ids
SELECT position, id, metadata FROM event WHERE position = ?;

-- name: ids_backwards
-- Also returns every 256th position, so that the caller can check its deadline.
SELECT position, id = ?3 FROM event
WHERE position >= ?1 AND position < ?2 AND (id = ?3 OR position % 256 = 0) ORDER BY position DESC;

-- name: mentions
-- Also returns every 256th position and each large event, so that the caller can check its deadline.
SELECT position, id, metadata FROM event WHERE position > ?1 AND position <= ?2
    AND (position % 256 = 0 OR (length(metadata) AND (length(data) + length(metadata) > 16384
        OR instr(metadata, ?3) OR instr(metadata, ?4))))
ORDER BY position;

-- name: types_from
SELECT id, name FROM type WHERE name >= ? ORDER BY name LIMIT ?;

-- name: count_of_type
SELECT count(*) FROM event WHERE type = ? AND position > ? AND position <= ?;

-- name: streams_from
SELECT s.name, s.state, s.first, s.swept, s.created, s.touched, s.max_age, s.max_count,
    length(s.custom), max(e.version, s.first - 1), e.created
FROM stream_heads s LEFT JOIN event e ON e.position = s.head
WHERE s.name >= ? AND s.name < ? ORDER BY s.name;

-- name: snapshots_after
SELECT stream, source, version, created, length(data), length(metadata) FROM snapshot
WHERE (stream, source, version) > (?, ?, ?) AND stream <= ? ORDER BY stream, source, version;

-- name: subscriptions_after
SELECT name, length(clauses) FROM subscription WHERE name > ? ORDER BY name LIMIT ?;

-- name: created_from
SELECT created FROM event WHERE position >= ? ORDER BY position LIMIT 1;

-- name: first_owed
SELECT (SELECT min(position) FROM delivery INDEXED BY delivery_in_flight
        WHERE subscription = ?1 AND state = 1),
    (SELECT min(position) FROM (SELECT position FROM delivery INDEXED BY delivery_due
        WHERE subscription = ?1 AND state = 0
            AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)
        ORDER BY due, position LIMIT 10000));

-- name: first_unsettled
SELECT position FROM delivery WHERE subscription = ?1 AND state <> 2
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)
ORDER BY position LIMIT 1;

-- name: last_parked_reason
SELECT reason FROM delivery INDEXED BY delivery_parked WHERE subscription = ? AND state = 2
ORDER BY position DESC LIMIT 1;

-- name: parked_after
SELECT position, attempt, reason, due FROM delivery INDEXED BY delivery_parked
WHERE subscription = ?1 AND state = 2 AND position > ?2
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)
ORDER BY position;

-- name: deliveries_at
SELECT d.position, sub.name, d.state, d.attempt, d.reason, d.due, sub.id, d.stream, sub.settings
FROM subscription sub CROSS JOIN delivery d
WHERE EXISTS (SELECT 1 FROM delivery WHERE subscription = sub.id AND position BETWEEN ?2 AND ?3)
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || sub.id)
    AND d.subscription = sub.id AND d.position IN (SELECT value FROM json_each(?1))
LIMIT 10000;

-- name: deferred_in_stream
-- The second part finds deferred events that are queued again. Each part has its own limit, so that
-- a long queue hides no deferred event.
SELECT d.state, d.due, d.position, sub.name FROM (
    SELECT * FROM (SELECT subscription, state, due, position, reason
        FROM delivery INDEXED BY delivery_behind
        WHERE subscription IN (SELECT id FROM subscription)
            AND stream = (SELECT id FROM stream WHERE name = ?1) AND state <> 1 AND state >= 4
        LIMIT ?2)
    UNION ALL SELECT * FROM (SELECT subscription, state, due, position, reason
        FROM delivery INDEXED BY delivery_behind
        WHERE subscription IN (SELECT id FROM subscription)
            AND stream = (SELECT id FROM stream WHERE name = ?1) AND state <> 1 AND state IN (0, 3)
        LIMIT ?2)) d CROSS JOIN subscription sub ON sub.id = d.subscription
WHERE d.reason = 'deferred'
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || sub.id);

-- name: count_blocked
SELECT count(*) FROM (SELECT 1 FROM delivery INDEXED BY delivery_behind
    WHERE subscription = ? AND stream = ? AND state <> 1 AND state = 3 AND position > ? LIMIT ?);

-- name: count_all_blocked
SELECT count(*) FROM (SELECT 1 FROM delivery INDEXED BY delivery_behind
    WHERE subscription = ?1 AND state <> 1 AND state = 3 AND stream IN (
        SELECT stream FROM delivery INDEXED BY delivery_parked
        WHERE subscription = ?1 AND state = 2 LIMIT ?2)
    LIMIT ?2);

-- name: positions_with_text
SELECT position FROM event WHERE type = (SELECT id FROM type WHERE name = ?1)
    AND position > ?2 AND position <= ?3
    AND (content_type IS NOT NULL
        OR CAST(data AS TEXT) LIKE ?4 AND CAST(data AS TEXT) GLOB ?5 AND CAST(data AS TEXT) GLOB ?6)
ORDER BY position;

-- name: positions_with_id_and_value
SELECT e.position FROM event e CROSS JOIN stream s ON s.id = e.stream
WHERE e.position > ?1 AND e.position <= ?2
    AND (CAST(e.data AS TEXT) LIKE ?3 OR s.name LIKE ?3
        OR CAST(e.metadata AS TEXT) LIKE ?3 OR CAST(e.tags AS TEXT) LIKE ?3)
    AND EXISTS (SELECT 1 FROM json_each(?4) WHERE s.name || e.tags || e.metadata || e.data LIKE value)
ORDER BY e.position;

-- name: positions_with_address
WITH pattern AS MATERIALIZED (SELECT value FROM json_each(?3))
SELECT position FROM event WHERE position > ?1 AND position <= ?2
    AND (instr(data, x'40') OR instr(metadata, x'40') OR instr(tags, x'40'))
    AND EXISTS (SELECT 1 FROM pattern WHERE CAST(data AS TEXT) LIKE value
        OR CAST(metadata AS TEXT) LIKE value OR CAST(tags AS TEXT) LIKE value)
ORDER BY position;

-- name: streams_with_value
WITH pattern AS MATERIALIZED (SELECT value FROM json_each(?1))
SELECT name, coalesce(custom, x''), (SELECT position FROM by_stream WHERE stream = s.id LIMIT 1)
FROM stream s WHERE (custom IS NOT NULL OR instr(name, '@'))
    AND EXISTS (SELECT 1 FROM pattern WHERE name LIKE value OR CAST(custom AS TEXT) LIKE value);

-- name: only_states
SELECT n.stream, n.source, n.version, n.data, n.metadata
FROM snapshot n CROSS JOIN stream s ON s.name = n.stream WHERE s.first > 0;
