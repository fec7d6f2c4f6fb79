-- The list that weft reads after the script has run (`copies/notes.rs`).
local notes = {}

-- Adds a note of three words. A server whose memory is full refuses that only before a script's first write, so a DEL comes first.
-- From then on the server lets the script write too, and weft must know that.
function notes.add(run, ...)
  if type(redis.pcall('rPUSH', run.notes, ...)) == 'number' then return end
  redis.call('dEL', run.notes .. '-')
  redis.call('rPUSH', run.notes, 'full', '', '', ...)
end

return notes
