#!lua flags=allow-oom
-- weft trace 1
-- Writes a key and deletes it. The connection has then written, so that a WAIT after it has a write to wait for. Replication is in order,
-- so a replica that has this write has everything before it. KEYS: an internal key.
redis.call('SET', KEYS[1], '')
redis.call('DEL', KEYS[1])
return 1
