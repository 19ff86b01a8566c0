"""A Celery program for the tests of job queues. It contains nothing specific to NoKV."""

import hashlib
import os
from pathlib import Path

from celery import Celery

from tests.support.waiting import until


def make_app(url):
    app = Celery("jobs", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1, result_backend_always_retry=True)
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"master_name": "mymaster"}

    @app.task(name="note", shared=False, ignore_result=True)
    def note(number, folder, waits):
        if waits:
            Path(folder, f"started-{number}").touch()
            until(Path(folder, f"killed-{number}").exists)
        with open(Path(folder, "done"), "a") as file:
            file.write(f"{number}\n")

    @app.task(name="digest", shared=False)
    def digest(text, folder):
        Path(folder, "started").touch()
        until(Path(folder, "killed").exists)
        return hashlib.sha256(text.encode()).hexdigest() * 2000  # a chord keeps this as a member of a sorted set

    @app.task(name="collect", shared=False)
    def collect(results):
        return [result[:64] for result in results]

    return app


app = make_app(os.environ.get("BROKER"))
