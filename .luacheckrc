-- What Redis gives a script.
std = 'lua51'
read_globals = { 'KEYS', 'ARGV', 'redis', 'cmsgpack', 'struct', 'bit', 'gcinfo' }
max_line_length = 150
