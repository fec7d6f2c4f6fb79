//! What a key holds, in a form that does not depend on its encoding.

/// A script that returns all that clients can see of KEYS, except the times that depend on the clock.
pub(crate) const STATE: &str = "
    local function timeless(value)
        if type(value) ~= 'table' then return (type(value) ~= 'number' or value < 1e12) and value end
        for at, item in ipairs(value) do value[at] = not string.find(tostring(value[at - 1]), '^radix') and timeless(item) end
        return value
    end
    local state = {}
    for _, key in ipairs(KEYS) do
        local kind, value = redis.call('TYPE', key).ok, nil
        if kind == 'hash' or kind == 'set' then
            value = redis.call(kind == 'set' and 'SMEMBERS' or 'HKEYS', key)
            table.sort(value)
            for at, field in ipairs(kind == 'hash' and value or {}) do
                value[at] = { field, redis.call('HGET', key, field), redis.pcall('HPEXPIRETIME', key, 'FIELDS', 1, field)[1] }
            end
        end
        value = value or kind == 'zset' and redis.call('ZRANGE', key, 0, -1, 'WITHSCORES') or kind == 'list' and redis.call('LRANGE', key, 0, -1)
            or kind == 'stream' and timeless(redis.call('XINFO', 'STREAM', key, 'FULL', 'COUNT', 0)) or redis.call('DUMP', key)
        state[#state + 1] = { kind, value, redis.call('PEXPIRETIME', key) }
    end
    return state";
