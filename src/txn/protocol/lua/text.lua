-- The record, or an empty text if there is none.
local text = redis.call('GET', KEYS[1]) or ''
