-- A part tells a step that takes locks what to check and to write at one participant. It is `PartFields` in `lock_fields.rs`, and has no
-- commands. It is a list, so that a range of it can be the arguments of a command. The constants below are its indexes.
local parts = {}

-- What prepare checks besides the locks, or false (`staged.lua`, `conditions.lua`).
parts.POSITIONS = 1
parts.MSET_ARGS = 2
parts.CONDITIONS = 3

-- The indexes at which two of the ranges below end. A pair is the x-lock and the s-lock of a written key. A blocker is a key whose
-- existence may stop the transaction.
parts.LAST_PAIR = 4
parts.LAST_BLOCKER = 5

-- The rest are names of keys.
parts.LOCK_SET = 6
parts.RECORD = 7
parts.FLUSH_LOCK = 8

-- From here on:
-- - up to the last pair: the x-lock and the s-lock of each key that the transaction writes
-- - one name whose s-locks list the turnstiles that stop writers (`txn/wait/turnstile.rs`)
-- - up to the last blocker: the x-lock and the turnstile of each key that it only reads
-- - up to the end: the s-locks of these keys
--
-- A turnstile is a lock by which a waiting transaction keeps later ones from overtaking it.
-- Nothing is in the transaction's way if none of the keys from the record to the last blocker exists.
parts.FIRST_PAIR = 9

-- The prefix of weft's names at the participant. No key has it as its name.
function parts.prefix(part)
  return string.sub(part[parts.LOCK_SET], 1, -2)
end

-- The names of the locks that the transaction takes.
function parts.own_locks(part)
  local names = {}
  for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do names[#names + 1] = part[i] end
  for i = part[parts.LAST_BLOCKER] + 1, #part do names[#names + 1] = part[i] end
  return names
end

return parts
