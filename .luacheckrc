-- What Redis gives a script.
std = 'lua51'
read_globals = { 'KEYS', 'ARGV', 'redis', 'cmsgpack', 'struct' }
max_line_length = 150
