-- What the SQL of users sees of a store (sandbox.py). Temporary views hide the file's tables and
-- views of the same name.

-- name: sandbox_events
-- This turns off the conversion of format 4. `text_if_json` serves all formats, and checks UTF-8.
-- Likewise, the view `event` below replaces the condition of format 7.
SELECT replace(replace(sql, 'json_valid(CAST(e.data AS TEXT))', '0'), ' AND e.version >= s.first', '')
FROM sqlite_schema WHERE name = 'events';

-- name: sandbox_views
-- SQLite may evaluate a user's condition before the WHERE clause of a view, and an error message can
-- quote a value. So the content of a hidden event is also replaced by NULL. The CAST keeps SQLite
-- from substituting a user's `version = 7` into these checks.
CREATE TEMP VIEW event AS
SELECT e.position, e.stream, CAST(e.version AS INTEGER) AS version, e.type,
    iif(e.version >= s.first, e.id, NULL) AS id,
    iif(e.version >= s.first, e.created, NULL) AS created,
    iif(e.version >= s.first, e.time, NULL) AS time,
    iif(e.version >= s.first, e.content_type, NULL) AS content_type,
    iif(e.version >= s.first,
        iif(e.content_type IS NULL, e.data, text_if_json(e.content_type, e.data)), NULL) AS data,
    iif(e.version >= s.first, e.metadata, NULL) AS metadata,
    iif(e.version >= s.first, e.tags, NULL) AS tags,
    e.recent AS recent
FROM main.event e JOIN main.stream s ON s.id = e.stream
WHERE e.version >= s.first;
-- For the same reason, the names of types without a visible event are not there at all.
CREATE TEMP TABLE type (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE);
INSERT INTO type
SELECT id, name FROM main.type t WHERE EXISTS (SELECT 1 FROM event e WHERE e.type = t.id);
-- An erased name is a digest that begins with a control character.
CREATE TEMP VIEW stream AS SELECT id, name FROM main.stream WHERE name >= ' ';
CREATE TEMP VIEW plain_streams AS SELECT * FROM main.streams WHERE stream >= ' ';
