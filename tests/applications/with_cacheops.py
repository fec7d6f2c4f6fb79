"""django-cacheops in two processes of a Django site, each behind a port of its own: `with_cacheops.py PORT PORT`.

Saving a row runs a script that declares no keys. It finds the sets of the queries that depend on the row, and deletes all their members.
"""

import sys
from concurrent.futures import ProcessPoolExecutor

import django
import redis
from django.conf import settings
from django.db import connection, models

PORTS = [int(port) for port in sys.argv[1:3]]
QUERIES = {"front": 2000, "back": 100}
Item = None


def set_up(port):
    global Item
    settings.configure(
        INSTALLED_APPS=["cacheops", "__main__"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite"}},
        CACHEOPS_REDIS={"host": "127.0.0.1", "port": port},
        CACHEOPS={"*.*": {"ops": "all", "timeout": 3600}},
    )
    django.setup()

    class Item(models.Model):
        # Not a TextField: for conditions on those, cacheops invalidates the whole model.
        shelf = models.CharField(max_length=10)
        price = models.IntegerField()

        class Meta:
            app_label = "__main__"


def create():
    with connection.schema_editor() as editor:
        editor.create_model(Item)
    for shelf in QUERIES:
        Item.objects.create(shelf=shelf, price=1)


def read(shelf, count=100):
    """Makes many different queries for the shelf's item. Answers the prices that they gave, and how many went to the database."""
    asked = []

    def note(execute, sql, *rest):
        asked.append(sql)
        return execute(sql, *rest)

    with connection.execute_wrapper(note):
        prices = {Item.objects.filter(shelf=shelf, price__gt=-number)[0].price for number in range(count)}
    return prices, len(asked)


def save(shelf, price):
    item = Item.objects.nocache().get(shelf=shelf)
    item.price = price
    item.save()


def invalidate_all_items():
    from cacheops import invalidate_model  # It reads the settings.

    invalidate_model(Item)


def cached():
    with redis.Redis("127.0.0.1", PORTS[0]) as client:
        return len(client.keys("q:*"))


def must_equal(found, expected):
    assert found == expected, f"{found}, not {expected}"


def site(port):
    """Answers a function that calls a function in a new process."""
    pool = ProcessPoolExecutor(1, initializer=set_up, initargs=[port])
    return lambda *call: pool.submit(*call).result()


def main():
    one, other = map(site, PORTS)
    one(create)
    for shelf, count in QUERIES.items():
        must_equal(one(read, shelf, count), ({1}, count))
        must_equal(other(read, shelf, count), ({1}, 0))
    must_equal(cached(), sum(QUERIES.values()))

    other(save, "front", 2)
    must_equal(cached(), QUERIES["back"])
    must_equal(one(read, "back"), ({1}, 0))
    must_equal(other(read, "front"), ({2}, 100))

    one(invalidate_all_items)
    must_equal(cached(), 0)
    must_equal(other(read, "back"), ({1}, 100))


if __name__ == "__main__":
    main()
