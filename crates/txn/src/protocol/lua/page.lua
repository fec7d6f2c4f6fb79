-- A read in another database. A script's SELECT ends with the script, so the caller needs no connection for that database.
-- ARGV: the database, then the words of the command.
redis.call('SELECT', ARGV[1])
return redis.call(unpack(ARGV, 2))
