"""Sixteen redis-py clients that count while their wefts restart: `restarts.py END RETRIES PORT…`, until the file END exists.

Each client increments a key of its own. A reply that is not one more than the last one means that an increment was lost, or applied twice.
Without retries, each increment has a connection of its own. With several ports, a client connects to the first one that accepts it.
"""

import os
import sys

import redis
import threads
from redis.backoff import ConstantBackoff
from redis.retry import Retry

end, retries, ports = sys.argv[1], int(sys.argv[2]), [int(port) for port in sys.argv[3:]]


class AnyPort(redis.Connection):
    def _connect(self):
        for self.port in ports[:-1]:
            try:
                return super()._connect()
            except OSError:
                pass
        self.port = ports[-1]
        return super()._connect()


def connected():
    retry = Retry(ConstantBackoff(0.02), retries)
    return redis.Redis(connection_pool=redis.ConnectionPool(connection_class=AnyPort, retry=retry, socket_timeout=30))


def count(number):
    client, last = connected(), 0
    try:
        while not os.path.exists(end):
            now = client.incr(f"{retries}:{number}")
            assert now == last + 1, f"client {number}: {now} follows {last}"
            last = now
            if retries == 0:
                client.connection_pool.disconnect()
    finally:
        # After a failure, the others need not go on.
        open(end, "w").close()


threads.run([lambda number=number: count(number) for number in range(16)])
