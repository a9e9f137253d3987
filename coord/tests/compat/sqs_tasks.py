"""The Celery application that sqs_cluster.py runs."""

import os
import pathlib

from celery import Celery

app = Celery("sqs_tasks", broker=os.environ["BROKER_URL"])
app.conf.task_acks_late = True
app.conf.broker_transport_options = {
    "region": "us-east-1",
    "is_secure": False,
    "visibility_timeout": 3,
    "wait_time_seconds": 2,
    "polling_interval": 0.1,
}


@app.task
def touch(path: str) -> None:
    pathlib.Path(path).touch()
