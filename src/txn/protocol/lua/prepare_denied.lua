-- No prepare promises a command that the server would refuse. As in `prepare.lua`, a refusal takes tid out of the gate.
do
  local refusal = staged_denial(ARGV[5])
  if refusal and not ARGV[6] then redis.call('SREM', KEYS[#KEYS], ARGV[1]) end
  if refusal then return refusal end
end
