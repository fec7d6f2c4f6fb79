"""Tasks of Celery and deletions from Django's cache that commit with a transaction of Django's ORM, through `weft outbox`.

Copy this file into your project, and make your Celery application an `OutboxCelery`:

    app = OutboxCelery("shop")

    with transaction.atomic():
        order = Order.objects.create(item=item)
        with app.outbox():
            send_receipt.delay(order.id)
        delete_cached(f"item:{item.id}")

Celery and Django build the commands, so their routes, priorities, key prefixes and Redis databases apply. The broker and the cache must be
on the server that the relay feeds.
"""

import base64
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import redis
from celery import Celery
from celery.contrib.django.task import DjangoTask
from django.core.cache import DEFAULT_CACHE_ALIAS, caches
from django.core.cache.backends.redis import RedisCache
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.transaction import TransactionManagementError
from kombu import Producer
from kombu.transport import virtual
from kombu.transport.redis import Channel, GlobalKeyPrefixMixin

Command = Sequence[str | int | bytes]

_producer: ContextVar[Producer | None] = ContextVar("weft_outbox_producer", default=None)


def insert(commands: Sequence[Command], using: str = DEFAULT_DB_ALIAS) -> None:
    """Adds a row of Redis commands to the open transaction."""
    _require_transaction(using)
    row = json.dumps(commands, default=_encode)
    with connections[using].cursor() as cursor:
        cursor.execute("INSERT INTO weft_outbox (commands) VALUES (%s)", [row])


def delete_cached(*keys: str, version: int | None = None, cache: str = DEFAULT_CACHE_ALIAS, using: str = DEFAULT_DB_ALIAS) -> None:
    """Like `caches[cache].delete_many(keys, version)`, when the open transaction has committed."""
    backend = caches[cache]
    if not isinstance(backend, RedisCache):
        raise ImproperlyConfigured(f"the cache {cache!r} is not Django's RedisCache, so the outbox cannot delete from it")
    names = [backend.make_and_validate_key(key, version) for key in keys]
    database = backend._cache.get_client(write=True).get_connection_kwargs().get("db", 0)
    if names:
        insert([["SELECT", database], ["DEL", *names]], using)


class OutboxTask(DjangoTask):  # type: ignore[type-arg]
    """Inside `outbox()`, a task needs no deferral: the relay applies a row only after its commit."""

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        self.apply_async_on_commit(args, kwargs)

    def apply_async_on_commit(self, *args: Any, **kwargs: Any) -> Any:
        if _producer.get() is None:
            super().apply_async_on_commit(*args, **kwargs)
        else:
            self.apply_async(*args, **kwargs)


class OutboxCelery(Celery):
    """A Celery application with `outbox()`. Derive your own base class of tasks from `OutboxTask`."""

    task_cls: Any = OutboxTask

    @contextmanager
    def outbox(self, using: str = DEFAULT_DB_ALIAS) -> Iterator[None]:
        """Writes each task that the block sends to the outbox, in the open transaction."""
        _require_transaction(using)
        with self.connection_for_write() as connection:
            transport: Any = connection.transport
            if transport.driver_type != "redis":
                raise ImproperlyConfigured("the broker is not Redis, so the outbox cannot send tasks to it")
            transport.Channel = lambda _: _Channel(transport, self, using)
            outer = _producer.set(self.amqp.Producer(connection, auto_declare=False))
            try:
                yield
            finally:
                _producer.reset(outer)

    def producer_or_acquire(self, producer: Producer | None = None) -> Any:
        return super().producer_or_acquire(_producer.get() or producer)


class _Recorder(redis.Redis):
    """A client, and its pipeline, that keeps its commands and sends none."""

    def __init__(self, global_keyprefix: str) -> None:
        super().__init__()
        self.global_keyprefix = global_keyprefix
        self.commands: list[Command] = []

    def execute_command(self, *words: Any, **options: Any) -> None:
        self.commands.append(words)

    def execute(self) -> None:
        pass


class _PrefixedRecorder(GlobalKeyPrefixMixin, _Recorder):
    def pipeline(self, *args: Any, **kwargs: Any) -> Any:
        return self


class _Channel(Channel):
    """Inserts a row for each message. It asks Redis only for the bindings of an exchange that a route names."""

    def __init__(self, transport: Any, app: Celery, using: str) -> None:
        self.app = app
        self.using = using
        self.recorder = _PrefixedRecorder(transport.client.transport_options.get("global_keyprefix", ""))
        super().__init__(transport)

    def basic_publish(self, *args: Any, **kwargs: Any) -> None:
        # Reading the pool also puts the database into the names of fanout channels.
        database = self.pool.connection_kwargs["db"]
        # This drops the declarations of queues, which each worker repeats.
        self.recorder.commands = [["SELECT", database]]
        super().basic_publish(*args, **kwargs)
        if len(self.recorder.commands) > 1:
            insert(self.recorder.commands, self.using)

    def get_table(self, exchange: str) -> Any:
        declared = virtual.Channel.get_table(self, exchange)
        with self.app.connection_for_write() as connection:
            channel: Any = connection.default_channel
            return [*declared, *channel.get_table(exchange)]

    def _create_client(self, asynchronous: bool = False) -> redis.Redis:
        return self.recorder

    def _size(self, queue: str) -> int:
        return 0


def _require_transaction(using: str) -> None:
    if not connections[using].in_atomic_block:
        raise TransactionManagementError("the outbox must be used inside transaction.atomic()")


def _encode(word: bytes) -> dict[str, str]:
    return {"base64": base64.b64encode(word).decode()}
