"""redis-py parses the entries of SLOWLOG. The weft must have no other clients, whose commands would push the entry out."""

import sys

import redis

port, key = int(sys.argv[1]), sys.argv[2]
for protocol in (2, 3):
    with redis.Redis(host="127.0.0.1", port=port, protocol=protocol, client_name="reader", socket_timeout=30) as r:
        assert r.config_set("slowlog-log-slower-than", 0) and r.slowlog_reset()
        r.get(key)
        entries = r.slowlog_get(100)
        reads = [entry for entry in entries if entry["command"].startswith(f"GET {key} ... (".encode())]
        assert len(reads) == 1 and reads[0]["duration"] > 0 and reads[0]["client_name"] == b"reader", entries
