"""Jobs of Celery with Redis as its broker and for its results, three at a time: `with_celery.py PORT JOBS`."""

import subprocess
import sys
import warnings

from celery import Celery

URL = f"redis://127.0.0.1:{sys.argv[1]}"
AT_ONCE = 3

app = Celery("jobs", broker=URL, backend=URL)


def square(number: int) -> int:
    return number * number


task = app.task(name="square")(square)

if sys.argv[2] == "worker":
    warnings.filterwarnings("ignore", "You're running the worker with superuser privileges")
    app.worker_main(["worker", "--pool=solo", "--loglevel=error", "--without-mingle"])
else:
    worker = subprocess.Popen([sys.executable, __file__, sys.argv[1], "worker"], stdout=subprocess.DEVNULL)
    for number in range(int(sys.argv[2]) // AT_ONCE):
        for result in [task.delay(number) for _ in range(AT_ONCE)]:
            assert result.get(timeout=60) == square(number)
    worker.kill()
