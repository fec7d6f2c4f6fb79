"""redis-py's RedisCluster, in both protocols. Arguments: a port, and keys on three shards. Each client adds 3 to each key."""

import sys

import redis

port, *keys = sys.argv[1:]
for protocol in (2, 3):
    client = redis.RedisCluster(host="127.0.0.1", port=int(port), protocol=protocol, decode_responses=True)
    assert [node.port for node in client.get_nodes()] == [int(port)]
    (first,) = {client.incr(key) for key in keys}
    pipeline = client.pipeline()
    for key in keys:
        pipeline.incr(key)
    assert pipeline.execute() == [first + 1] * 3
    digest = client.script_load("return redis.call('INCR', KEYS[1])")
    assert [client.evalsha(digest, 1, key) for key in keys] == [first + 2] * 3
    assert set(client.scan_iter()) == set(keys)
    assert client.cluster_info()["cluster_state"] == "ok"
    assert list(client.cluster_nodes()) == [f"127.0.0.1:{port}"]
