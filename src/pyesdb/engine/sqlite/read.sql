-- Statements of readers. Pages of events are read by position, or by version in a stream.

-- name: head
SELECT max(coalesce((SELECT max(position) FROM event), 0),
    coalesce((SELECT head FROM state), 0));

-- name: recent_states
SELECT entry FROM event WHERE position > ? AND entry IS NOT NULL ORDER BY position DESC LIMIT ?;

-- name: state_at
SELECT entry FROM event WHERE position = ? AND entry IS NOT NULL;

-- name: recent_marks
SELECT seq, chain FROM mark ORDER BY seq DESC LIMIT ?;

-- name: any_tracked
SELECT EXISTS (SELECT 1 FROM tracking);

-- name: stream_names
SELECT id, name FROM stream WHERE id IN (?);

-- name: types_at
SELECT id, name FROM type WHERE id IN (?);

-- name: type_names
SELECT id, name FROM type;

-- name: stream_at
SELECT s.id, s.state, s.first, s.swept, max(e.version, s.first - 1), e.position,
    max(coalesce((SELECT max(position) FROM event), 0), coalesce((SELECT head FROM state), 0))
FROM stream_heads s LEFT JOIN event e ON e.position = s.head
WHERE s.name = ?;

-- name: stream_from
SELECT e.position, (SELECT max(coalesce((SELECT max(position) FROM event), 0),
        coalesce((SELECT head FROM state), 0))),
    e.version, e.type, e.id, e.created, e.time, e.content_type, e.data, e.metadata, e.tags
FROM stream s CROSS JOIN by_stream e
WHERE s.name = ? AND s.state = 0 AND e.stream = s.id AND e.version >= max(s.first, ?)
ORDER BY e.version LIMIT ?;

-- name: stream_to
SELECT e.position, (SELECT max(coalesce((SELECT max(position) FROM event), 0),
        coalesce((SELECT head FROM state), 0))),
    e.version, e.type, e.id, e.created, e.time, e.content_type, e.data, e.metadata, e.tags
FROM stream s CROSS JOIN by_stream e
WHERE s.name = ? AND s.state = 0 AND e.stream = s.id AND e.version >= max(s.first, ?)
ORDER BY e.version DESC LIMIT ?;

-- name: stream_forwards
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM by_stream WHERE stream = ? AND version BETWEEN ? AND ? AND position <= ?
ORDER BY version LIMIT ?;

-- name: stream_backwards
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM by_stream WHERE stream = ? AND version BETWEEN ? AND ? AND position <= ?
ORDER BY version DESC LIMIT ?;

-- name: all_forwards
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position > ? AND position < ? ORDER BY position LIMIT ?;

-- name: all_backwards
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position > ? AND position < ? ORDER BY position DESC LIMIT ?;

-- name: shown_forwards
-- Begins past a run of hidden events (if ?4) and system events (if ?5), of at most ?6 positions.
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position < ?2 AND position >= (
    SELECT e.position FROM event e LEFT JOIN stream s ON s.id = e.stream
    WHERE e.position > ?1 AND e.position < ?2 AND (e.position - ?1 > ?6
        OR (?4 AND e.version < s.first OR ?5 AND s.name GLOB '$*' AND s.name <> '$events') IS NOT 1)
    ORDER BY e.position LIMIT 1)
ORDER BY position LIMIT ?3;

-- name: shown_backwards
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position > ?1 AND position <= (
    SELECT e.position FROM event e LEFT JOIN stream s ON s.id = e.stream
    WHERE e.position > ?1 AND e.position < ?2 AND (?2 - e.position > ?6
        OR (?4 AND e.version < s.first OR ?5 AND s.name GLOB '$*' AND s.name <> '$events') IS NOT 1)
    ORDER BY e.position DESC LIMIT 1)
ORDER BY position DESC LIMIT ?3;

-- name: events_at
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position IN (?);

-- name: any_delivery
SELECT 1 FROM delivery WHERE subscription = ? LIMIT 1;

-- name: last_ids
SELECT position, id FROM event WHERE position IN (
    SELECT max(position) FROM event
    UNION ALL
    SELECT (SELECT max(position) FROM event INDEXED BY event_by_type WHERE event.type = type.id)
    FROM type WHERE id > (SELECT max(id) FROM type) - ?);

-- name: id_at
SELECT id FROM event WHERE position = ?;

-- name: count_between
SELECT count(*) FROM event WHERE position > ? AND position < ?;

-- name: created_at
SELECT position, created FROM event WHERE position <= ? ORDER BY position DESC LIMIT 1;

-- name: last_version
SELECT (SELECT version FROM by_stream WHERE stream = ? ORDER BY version DESC LIMIT 1);

-- name: version_behind
SELECT version, position FROM by_stream WHERE stream = ? AND version >= ? ORDER BY version LIMIT 1;

-- name: streams_listed
-- SQLite would seek to only one of two lower bounds.
SELECT name FROM stream WHERE name >= max(?1, ?2) AND name <> ?1 AND name < ?3 AND state = 0
ORDER BY name LIMIT ?4;

-- name: stream_info
SELECT s.id, s.state, s.first, s.swept, s.created, s.touched, s.max_age, s.max_count, s.custom,
    max(e.version, s.first - 1), e.created
FROM stream_heads s LEFT JOIN event e ON e.position = s.head
WHERE s.name = ?;

-- name: visible_from
SELECT first FROM stream WHERE name = ?;

-- name: deleted_until
SELECT until FROM stream_hiding WHERE stream = (SELECT id FROM stream WHERE name = ?) AND deleted;

-- name: kept_beginning
SELECT version FROM stream_beginning WHERE stream = (SELECT id FROM stream WHERE name = ?);

-- name: stream_limits
SELECT (SELECT max_age FROM stream WHERE name = ?1), (SELECT max_count FROM stream WHERE name = ?1),
    (SELECT value FROM meta WHERE key = 'settings');

-- name: any_to_leave_out
-- Whether the store has system streams, and whether it has hidden events.
SELECT EXISTS (SELECT 1 FROM stream WHERE name >= '$' AND name < '%' AND name <> '$events'),
    EXISTS (SELECT 1 FROM stream INDEXED BY stream_to_sweep WHERE first > swept);

-- name: first_versions
SELECT id, first FROM stream WHERE first > 0 AND id IN (?);

-- name: last_created_without_ticks
SELECT position, created FROM event WHERE position = (
    SELECT max((SELECT max(position) FROM event INDEXED BY event_by_type WHERE event.type = type.id))
    FROM type WHERE name NOT IN ('$TickTime', '$TickOnce', '$TickScheduled'));

-- name: newest_ticks
SELECT e.position, e.created, e.id, t.name, e.data, d.state, d.reason
FROM (SELECT position, version FROM by_stream WHERE stream = (SELECT id FROM stream WHERE name = ?2)
    ORDER BY version DESC LIMIT ?3) n
CROSS JOIN event e ON e.position = n.position CROSS JOIN type t ON t.id = e.type
LEFT JOIN delivery d ON d.subscription = ?1 AND d.position = e.position;

-- name: count_pruned_between
-- The removed events between two positions. One append may reach past each of them.
SELECT coalesce(sum(high - low + 1 - (SELECT count(*) FROM event WHERE position BETWEEN low AND high)), 0)
FROM (SELECT max(position - (last - first), ?1 + 1) AS low, min(position, ?2 - 1) AS high FROM pruned
    WHERE position > ?1 AND position <= coalesce((SELECT min(position) FROM pruned WHERE position >= ?2), ?2))
WHERE low <= high;

-- name: last_touched
SELECT coalesce(max(touched), 0) FROM stream WHERE name NOT GLOB '$schedule:*';

-- name: streams_matching
SELECT id FROM stream WHERE name >= ? AND name < ? ORDER BY name LIMIT ?;

-- name: name_ids
-- With IN instead of the joins, SQLite would build a temporary index for each list.
SELECT 0, s.id, s.name FROM json_each(?1) CROSS JOIN stream s ON s.name = value
UNION ALL SELECT 1, t.id, t.name FROM json_each(?2) CROSS JOIN type t ON t.name = value
UNION ALL SELECT 2, t.id, t.name FROM json_each(?3) CROSS JOIN tag t ON t.name = value;

-- name: outcome
SELECT outcome, digest FROM records WHERE id = ? ORDER BY digest;

-- name: snapshot_at
SELECT source, stream, version, data, metadata, created FROM snapshot
WHERE stream = ?1 AND source = ?2 AND version = ?3;

-- name: last_snapshot_of_sources
SELECT source, stream, version, data, metadata, created FROM snapshot
WHERE stream = ?1 AND source >= ?2 AND source < ?3 ORDER BY source DESC, version DESC LIMIT 1;

-- name: has_snapshot_of_sources
SELECT 1 FROM snapshot WHERE stream = ?1 AND source >= ?2 AND source < ?3 LIMIT 1;

-- name: newest_snapshot
SELECT source, stream, version, data, metadata, created FROM snapshot
WHERE stream = ?1 AND source = ?2 AND version <= ?3 ORDER BY version DESC LIMIT 1;

-- name: all_snapshots
SELECT source, stream, version, data, metadata, created FROM snapshot
WHERE ?1 IS NULL OR source = ?1 ORDER BY stream, source, version;

-- name: stream_snapshots
SELECT source, stream, version, data, metadata, created FROM snapshot
WHERE stream = ?1 AND (?2 IS NULL OR source = ?2) ORDER BY source, version;

-- name: count_by_tag
SELECT count(*) FROM (SELECT 1 FROM by_tag WHERE tag = ? AND position > ? AND position < ? LIMIT ?);

-- name: count_by_type
SELECT count(*) FROM (SELECT 1 FROM event WHERE type = ? AND position > ? AND position < ? LIMIT ?);

-- name: count_by_stream
SELECT count(*) FROM (SELECT 1 FROM by_stream WHERE stream = ? AND version >= ? AND version < ? LIMIT ?);

-- name: count_by_payload
SELECT count(*) FROM (SELECT 1 FROM event_payload
    WHERE path = ? AND value = ? AND position > ? AND position < ? LIMIT ?);

-- name: count_by_prefix
SELECT count(*) FROM (SELECT 1 FROM stream WHERE name >= ?1 AND name < ?2
    UNION ALL SELECT 1 FROM stream s CROSS JOIN by_stream e ON e.stream = s.id
    WHERE s.name >= ?1 AND s.name < ?2 LIMIT ?3);

-- name: count_by_list
SELECT count(*) FROM (SELECT 1 FROM json_each(?1)
    UNION ALL SELECT 1 FROM json_each(?1) j CROSS JOIN by_stream e ON e.stream = j.value LIMIT ?2);

-- name: pick_tag
SELECT d.position FROM by_tag d WHERE d.tag = ? AND d.position > ? AND d.position < ?

-- name: pick_payload
SELECT d.position FROM event_payload d
WHERE d.path = ? AND d.value = ? AND d.position > ? AND d.position < ?

-- name: pick_type
SELECT d.position FROM event d WHERE d.type = ? AND d.position > ? AND d.position < ?

-- name: pick_stream
SELECT d.position, d.version FROM by_stream d
WHERE d.stream = ? AND d.version >= ? AND d.version < ?

-- name: pick_prefix
SELECT d.position FROM stream s CROSS JOIN by_stream d ON d.stream = s.id
WHERE s.name >= ? AND s.name < ? AND d.position > ? AND d.position < ?

-- name: pick_any_of_prefix
SELECT d.position FROM event d CROSS JOIN stream s ON s.id = d.stream
WHERE s.name >= ? AND s.name < ? AND d.position > ? AND d.position < ?

-- name: pick_list
SELECT d.position FROM json_each(?) j CROSS JOIN by_stream d ON d.stream = j.value
WHERE d.position > ? AND d.position < ?

-- name: pick_any_of_list
SELECT d.position FROM event d
WHERE +d.stream IN (SELECT value FROM json_each(?)) AND d.position > ? AND d.position < ?

-- name: pick_any
SELECT d.position FROM event d WHERE d.position > ? AND d.position < ?

-- name: and_tag
AND EXISTS (SELECT 1 FROM by_tag x WHERE x.tag = ? AND x.position = d.position)

-- name: and_payload
AND EXISTS (SELECT 1 FROM event_payload x WHERE x.path = ? AND x.value = ? AND x.position = d.position)

-- name: and_type
AND (SELECT e.type FROM event e WHERE e.position = d.position) IN (?)

-- name: and_stream
AND (SELECT e.stream FROM event e WHERE e.position = d.position) IN (?)

-- name: and_list
AND (SELECT e.stream FROM event e WHERE e.position = d.position) IN (SELECT value FROM json_each(?))

-- name: and_prefix
AND EXISTS (SELECT 1 FROM event e CROSS JOIN stream s ON s.id = e.stream
    WHERE e.position = d.position AND s.name >= ? AND s.name < ?)

-- name: hidden_events
SELECT coalesce(sum(first - swept), 0) FROM stream WHERE first > swept;

-- name: last_hidden
SELECT coalesce(max((SELECT position FROM (SELECT position, version FROM by_stream e
    WHERE e.stream = stream.id AND version < stream.first ORDER BY version DESC LIMIT 1))), 0)
FROM stream WHERE first > swept;

-- name: hidden_of_types
SELECT 1 FROM event e CROSS JOIN stream s ON s.id = e.stream
WHERE e.type IN (SELECT id FROM type WHERE name IN (SELECT value FROM json_each(?)))
    AND e.position > ? AND e.position <= ? AND e.version < s.first LIMIT 1;

-- name: unused_streams
SELECT s.id FROM stream s WHERE s.id > ? AND s.state <> 0 AND s.name >= ' '
    AND NOT (s.state = 1 AND s.first = 0 AND coalesce(s.custom, x'') <> x'')
    AND NOT EXISTS (SELECT 1 FROM by_stream WHERE stream = s.id) ORDER BY s.id LIMIT ?;

-- name: unused_types
SELECT t.id FROM type t WHERE t.id > ? AND NOT (t.name < ' ' AND t.id = (SELECT max(id) FROM type))
    AND NOT EXISTS (SELECT 1 FROM event WHERE type = t.id) ORDER BY t.id LIMIT ?;

-- name: unused_tags
SELECT t.id FROM tag t WHERE t.id > ? AND NOT (t.name < ' ' AND t.id = (SELECT max(id) FROM tag))
    AND NOT EXISTS (SELECT 1 FROM by_tag WHERE tag = t.id) ORDER BY t.id LIMIT ?;

-- name: reclaimed
SELECT coalesce(sum(swept), 0) FROM stream;

-- name: has_expired
SELECT EXISTS (
    SELECT 1 FROM stream WHERE max_age IS NOT NULL AND state = 0 AND ?1 - max_age > (
        SELECT created FROM (SELECT created, version FROM by_stream e
            WHERE e.stream = stream.id AND version >= stream.first ORDER BY version LIMIT 1)))
    OR ?2 IS NOT NULL AND EXISTS (
    SELECT 1 FROM stream WHERE max_age IS NULL AND state = 0 AND name NOT GLOB '$schedule:*'
    AND ?1 - ?2 > (
        SELECT created FROM (SELECT created, version FROM by_stream e
            WHERE e.stream = stream.id AND version >= stream.first ORDER BY version LIMIT 1)));

-- name: has_retention
SELECT EXISTS (SELECT 1 FROM stream WHERE max_age IS NOT NULL);

-- name: next_times
SELECT (SELECT min(due) FROM delivery WHERE subscription = ?1 AND state = 0 AND due > ?2),
    (SELECT min(due) FROM delivery WHERE subscription = ?1 AND state = 1);

-- name: next_deferred
-- A file before machine version 3 has no deferred events, and may lack their index.
SELECT iif((SELECT value FROM meta WHERE key = 'machine') < 3, NULL,
    (SELECT min(due) FROM delivery WHERE subscription = ? AND state >= 4 AND state = 5));

-- name: subscription_deferred
SELECT coalesce((SELECT value FROM meta WHERE key = 'deferred ' || ?1), (
    SELECT count(*) FROM delivery WHERE subscription = ?1 AND state >= 4 AND state = 5
        AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)));

-- name: delivery_reason
SELECT reason FROM delivery WHERE subscription = ? AND position = ?;

-- name: subscription_names
SELECT name FROM subscription ORDER BY name;

-- name: subscription_created
SELECT created FROM subscription WHERE id = ?;

-- name: in_flight_and_parked
SELECT count(*), count(DISTINCT consumer), min(due), (
    SELECT count(*) FROM delivery INDEXED BY delivery_parked WHERE subscription = ?1 AND state = 2
        AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1))
FROM delivery WHERE subscription = ?1 AND state = 1;

-- name: subscription_queued
SELECT count(*) FROM delivery INDEXED BY delivery_behind
WHERE subscription = ?1 AND state <> 1 AND state IN (0, 3, 4)
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1);

-- name: queued_beside_deferred
-- Like subscription_queued, which passes every deferred event. A waiting event follows a due, parked
-- or overdue event of its stream, except while the queues are reordered. Then there is no row.
SELECT (SELECT count(*) FROM delivery INDEXED BY delivery_behind
    WHERE subscription = ?1 AND state <> 1 AND state IN (0, 3, 4) AND stream IN (
        SELECT stream FROM delivery INDEXED BY delivery_due WHERE subscription = ?1 AND state = 0
        UNION ALL SELECT stream FROM delivery INDEXED BY delivery_parked WHERE subscription = ?1 AND state = 2
        UNION ALL SELECT stream FROM delivery INDEXED BY delivery_deferred
        WHERE subscription = ?1 AND state >= 4 AND state = 4))
WHERE NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy order ' || ?1);

-- name: retried_positions
-- A retry has a delay, so it is among the queued events that are due last. A consumer need not give
-- a reason, and an attempt need not count. An event in flight with attempt 0 was acknowledged late.
SELECT position FROM (
    SELECT position, attempt - 1 AS failures, reason FROM delivery INDEXED BY delivery_in_flight
    WHERE subscription = ?1 AND state = 1 AND attempt > 0
    UNION ALL SELECT * FROM (SELECT position, attempt, reason FROM delivery INDEXED BY delivery_due
        WHERE subscription = ?1 AND state = 0
            AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)
        ORDER BY due DESC LIMIT ?2))
WHERE reason <> 'deferred' AND (reason <> '' OR failures > 0);

-- name: retried_event
SELECT s.name, t.name, d.state, d.attempt, d.reason, d.due
FROM delivery d JOIN event e ON e.position = d.position
    JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type
WHERE d.subscription = ? AND d.position = ?;

-- name: subscription_barred
SELECT count(*) FROM (SELECT stream, min(position) AS first FROM delivery INDEXED BY delivery_parked
    WHERE subscription = ?1 AND state = 2 GROUP BY stream) p
CROSS JOIN delivery d INDEXED BY delivery_behind
    ON d.subscription = ?1 AND d.stream = p.stream AND d.state <> 1 AND d.state IN (3, 4)
    AND (d.position > p.first OR d.state = 4)
WHERE NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1);

-- name: parked_events
SELECT d.attempt, d.reason, d.due, e.position, e.stream, e.version, e.type, e.id, e.created,
    e.time, e.content_type, e.data, e.metadata, e.tags
FROM delivery d INDEXED BY delivery_parked JOIN event e ON e.position = d.position
WHERE d.subscription = ?1 AND d.state = 2 AND d.position > ?2
    AND NOT EXISTS (SELECT 1 FROM meta WHERE key = 'tidy deliveries ' || ?1)
ORDER BY d.position LIMIT ?3;
