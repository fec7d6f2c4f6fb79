"""Moves money exactly once, whatever fails on the way: transfer.py URL ID FROM TO AMOUNT"""

import re
import sys
import time

import redis

TRANSIENT = re.compile("LOCKWAIT|UNAVAILABLE|NOREPLICAS|UNKNOWN|TXNLOST|TXNPENDING|TXNUNCONFIRMED")


def transfer(client: redis.Redis, transfer_id: str, source: str, target: str, amount: int) -> bool:
    """Returns False if an earlier try has made the transfer."""
    done = f"done:{transfer_id}"
    if amount <= 0 or source == target:
        raise ValueError("a transfer needs two accounts and an amount above 0")
    while True:
        # The marker is read last: if the balances show an earlier try, so does the marker.
        debited = client.get(source)
        credited = client.get(target)
        if client.exists(done):
            return False
        if balance(debited) < amount:
            raise ValueError("insufficient funds")
        # redis-py's own transactions send a bare EXEC, so this one is spelt out.
        # Redis has no rollback, so it has only commands that no value can make fail.
        pipe = client.pipeline(transaction=False)
        pipe.execute_command("MULTI")
        pipe.set(source, balance(debited) - amount)
        pipe.set(target, balance(credited) + amount)
        pipe.set(done, 1, ex=3600)
        pipe.execute_command("EXEC", "NX", done, *unchanged(source, debited), *unchanged(target, credited))
        if pipe.execute()[-1] is not None:
            return True


def balance(value: bytes | str | None) -> int:
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    if text is not None and not re.fullmatch(r"-?[0-9]+", text):
        raise ValueError("a balance is not an integer")
    return int(value or 0)


def unchanged(key: str, value: bytes | str | None) -> tuple[bytes | str, ...]:
    return ("NX", key) if value is None else ("IFEQ", key, value)


if __name__ == "__main__":
    url, transfer_id, source, target, amount = sys.argv[1:]
    client = redis.Redis.from_url(url, socket_timeout=20)
    # All tries must end long before the marker expires.
    for _ in range(30):
        try:
            print("moved" if transfer(client, transfer_id, source, target, int(amount)) else "moved before")
            break
        except ValueError as refusal:
            sys.exit(str(refusal))
        except redis.RedisError as error:
            if isinstance(error, redis.ResponseError) and not TRANSIENT.search(str(error)):
                raise
            print(f"trying again: {error}", file=sys.stderr)
            time.sleep(0.5)
    else:
        sys.exit("no answer; run it again with the same id")
