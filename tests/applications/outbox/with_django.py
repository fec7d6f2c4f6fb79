"""examples/outbox/django_outbox.py with Django's ORM and cache and a worker of Celery; relayed.py runs it.

Each way to send a task is tried with a commit and with a rollback. The broker and the cache have key prefixes and databases of their own.
"""

import contextlib
import os
import sys
from collections import Counter
from pathlib import Path

import celery
import django
import redis
from celery.contrib.testing.worker import start_worker
from django.conf import settings
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, models, transaction
from kombu import Exchange, Queue

if sys.argv[1:] == ["--version"]:
    sys.exit(print(f"{django.__version__}, Celery {celery.__version__}"))

sys.path.append(str(Path(__file__).resolve().parents[3] / "examples/outbox"))
from django_outbox import OutboxCelery, delete_cached  # noqa: E402

BROKER, CACHE = (f"redis://127.0.0.1:{os.environ['REDIS_PORT']}/{database}" for database in os.environ["REDIS_DATABASES"].split())
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}},
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": CACHE, "KEY_PREFIX": "shop", "VERSION": 3},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    },
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
django.setup()


class Order(models.Model):
    item = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


class Row(models.Model):
    """The ORM's INSERT has `RETURNING id`."""

    commands = models.JSONField()

    class Meta:
        app_label = "shop"
        db_table = "weft_outbox"


def application(broker):
    app = OutboxCelery("shop", broker=broker, set_as_current=broker == BROKER)
    app.conf.broker_transport_options = {"global_keyprefix": "shop:", "sep": ":", "priority_steps": [0, 5]}
    app.conf.task_queues = [Queue("celery"), Queue("mail", expires=600), Queue("news", Exchange("topics", "topic"), "news.#")]
    app.conf.task_send_sent_event = True
    return app


app = application(BROKER)
reports = redis.Redis.from_url(BROKER, decode_responses=True, socket_timeout=None)


@app.task(name="report")
def report(name):
    reports.rpush("reports", name)


@app.task
def nothing():
    pass


def in_savepoint(name):
    with transaction.atomic():
        report.delay(f"{name}, but its savepoint")
        transaction.set_rollback(True)
    report.delay(name)


WAYS = {
    "delay": report.delay,
    "on commit": report.delay_on_commit,
    "queue": lambda name: report.apply_async([name], queue="mail"),
    "priority": lambda name: report.apply_async([name], priority=7),
    "countdown": lambda name: report.apply_async([name], countdown=0.2),
    "topic": lambda name: report.apply_async([name], exchange="topics", exchange_type="topic", routing_key="news.local", queue="news"),
    "by name": lambda name: app.send_task("report", [name]),
    "chain": lambda name: celery.chain(nothing.si(), report.si(name)).delay(),
    "group": lambda name: celery.group(nothing.si(), report.si(name)).delay(),
    "savepoint": in_savepoint,
}


@contextlib.contextmanager
def must_raise(kind):
    with contextlib.suppress(kind):
        yield
        sys.exit(f"no {kind.__name__}")


def last_id():
    with connection.cursor() as cursor:
        cursor.execute("SELECT coalesce(max(id), 0) FROM weft_outbox")
        return cursor.fetchone()[0]


def check_refusals():
    with must_raise(transaction.TransactionManagementError), app.outbox():
        report.delay("outside")
    with must_raise(transaction.TransactionManagementError):
        delete_cached("kept")
    with must_raise(ImproperlyConfigured), transaction.atomic():
        delete_cached("kept", cache="local")
    with must_raise(ImproperlyConfigured), transaction.atomic(), application("memory://").outbox():
        pass


def send(way, ending):
    with transaction.atomic():
        Order.objects.create(item=way)
        before = last_id()
        with app.outbox():
            WAYS[way](f"{way} {ending}")
        assert last_id() > before, f"{way} has written no row"
        transaction.set_rollback(ending == "rollback")


def main():
    cache.set_many({"kept": 1, "stale": 1})
    cache.set("stale", 1, version=4)
    check_refusals()
    with transaction.atomic():
        delete_cached("kept")
        transaction.set_rollback(True)
    for ending in ("rollback", "commit"):
        for way in WAYS:
            send(way, ending)
    # An application whose Redis is down still takes orders. The relay's Redis gets the task.
    cut_off = application(BROKER.replace(os.environ["REDIS_PORT"], os.environ["CLOSED_PORT"]))
    with transaction.atomic(), cut_off.outbox():
        cut_off.send_task("report", ["cut off"])
    with transaction.atomic():
        delete_cached("stale")
        Row.objects.create(commands=[["SELECT", reports.get_connection_kwargs()["db"]], ["RPUSH", "relayed", "all"]])
    assert reports.blpop(["relayed"], 60), "the rows are not applied"

    assert cache.get_many(["kept", "stale"]) == {"kept": 1} and cache.get("stale", version=4) == 1
    assert reports.llen("shop:celery:5") == 1 and reports.llen("shop:news") == 1 and reports.ttl("shop:mail") > 0, reports.keys()
    expected = Counter([*(f"{way} commit" for way in WAYS), "cut off"])
    with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
        runs = Counter(reports.blpop(["reports"], 60)[1] for _ in expected)
    assert runs == expected and not reports.exists("reports"), runs


main()
