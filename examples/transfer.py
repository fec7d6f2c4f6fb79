"""Moves money exactly once, whatever fails on the way: transfer.py URL ID FROM TO AMOUNT"""

import re
import sys
import time

import redis

TRANSIENT = re.compile("LOCKWAIT|UNAVAILABLE|NOREPLICAS|UNKNOWN|TXNLOST|TXNPENDING|TXNUNCONFIRMED")


def transfer(client: redis.Redis, transfer_id: str, source: str, target: str, amount: int) -> bool:
    """Returns False if an earlier try has made the transfer."""
    done = f"done:{transfer_id}"
    # redis-py's own transactions send a bare EXEC, so this one is spelt out.
    pipe = client.pipeline(transaction=False)
    pipe.execute_command("MULTI")
    pipe.decrby(source, amount)
    pipe.incrby(target, amount)
    pipe.set(done, 1, ex=3600)
    pipe.execute_command("EXEC", "NX", done)
    replies = pipe.execute()[-1]
    # Redis has no rollback: if a balance is no integer, the other commands still apply.
    for reply in replies or []:
        if isinstance(reply, redis.ResponseError):
            raise reply
    return replies is not None


if __name__ == "__main__":
    url, transfer_id, source, target, amount = sys.argv[1:]
    client = redis.Redis.from_url(url, socket_timeout=20)
    # All tries must end long before the marker expires.
    for _ in range(30):
        try:
            print("moved" if transfer(client, transfer_id, source, target, int(amount)) else "moved before")
            break
        except redis.RedisError as error:
            if isinstance(error, redis.ResponseError) and not TRANSIENT.search(str(error)):
                raise
            print(f"trying again: {error}", file=sys.stderr)
            time.sleep(0.5)
    else:
        sys.exit("no answer; run it again with the same id")
