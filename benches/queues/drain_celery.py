"""Celery's driver for `drain.py`: one worker with ten processes, and no results."""

import os
import sys
import warnings

from celery import Celery

app = Celery("jobs", broker=f"redis://127.0.0.1:{sys.argv[2]}")
app.conf.task_default_queue = "{jobs}default"


def report(number: int) -> None:
    os.write(1, b"%d\n" % number)


task = app.task(name="report")(report)

if sys.argv[1] == "fill":
    for number in range(int(sys.argv[3])):
        task.delay(number)
else:
    warnings.filterwarnings("ignore", "You're running the worker with superuser privileges")
    app.worker_main(["--quiet", "worker", "--concurrency=10", "--loglevel=error", "--without-mingle"])
