-- Statements that join the rows of a page into columns (store.reading.columns).

-- name: join_page
-- It follows `WITH page AS (...)`. SQLite notices a column that is too long only after the last row.
-- So the last term fails at the first event with more than a 64th of that length, and allocates nothing.
SELECT CAST(group_concat(position) AS BLOB), CAST(group_concat(stream) AS BLOB),
    CAST(group_concat(version) AS BLOB), CAST(group_concat(type) AS BLOB),
    CAST(group_concat(created) AS BLOB), CAST(group_concat(id, '') AS BLOB),
    CAST(coalesce(group_concat(data, ''), '') AS BLOB), CAST(group_concat(length(data)) AS BLOB),
    CAST(coalesce(group_concat(metadata, ''), '') AS BLOB),
    CAST(group_concat(length(metadata)) AS BLOB),
    CAST(coalesce(group_concat(tags, ''), '') AS BLOB), CAST(group_concat(length(tags)) AS BLOB),
    CAST(json_group_object(CAST(position AS TEXT), time) FILTER (WHERE time IS NOT NULL) AS BLOB),
    CAST(json_group_object(CAST(position AS TEXT), content_type)
        FILTER (WHERE content_type IS NOT NULL) AS BLOB),
    count(zeroblob(64 * (length(data) + length(metadata) + length(tags))))
FROM page;

-- name: events_listed
-- The events at the positions of a JSON array, in its order.
SELECT e.position, e.stream, e.version, e.type, e.id, e.created, e.time, e.content_type, e.data,
    e.metadata, e.tags
FROM json_each(?) j CROSS JOIN event e ON e.position = j.value;

-- name: events_between
SELECT position, stream, version, type, id, created, time, content_type, data, metadata, tags
FROM event WHERE position > ? AND position <= ?;
