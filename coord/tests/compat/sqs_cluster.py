"""Checks access keys, and a Celery worker across a leader kill, on three nodes. Usage: .ci/sqs"""

import base64
import contextlib
import importlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from harness import expect, fetch, running, wait_until
from sqs_harness import WithSqs, error_of

TASKS = 90


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Admin:
    """Manages users and access keys through the JSON gateway of the first node."""

    def __init__(self, cluster: WithSqs) -> None:
        self.port, self.headers = cluster.ports[0], dict[str, str]()

    def post(self, path: str, **request: Any) -> Any:
        response = fetch(self.port, "POST", f"/v3/{path}", json.dumps(request), self.headers)
        expect(f"{path} succeeds", response is not None, True)
        return response

    def enable_authentication(self) -> None:
        for name in ("root", "worker"):
            self.post("auth/user/add", name=name, password="secret")
            self.post("auth/role/add", name=name)
            self.post("auth/user/grant", user=name, role=name)
        queues = {"key": encode("quorate/queues/celery"), "range_end": encode("quorate/queues/celerz")}
        self.post("auth/role/grant", name="worker", perm={"permType": "READWRITE", **queues})
        self.post("auth/enable")
        self.headers["Authorization"] = self.post("auth/authenticate", name="root", password="secret")["token"]

    def access_key(self, action: str, **fields: str) -> Any:
        operation = {"access_key": {"action": action, "user": "worker", **fields}}
        return self.post("messaging/execute", operations=[operation])["outcomes"][0]["access_keys"]

    def create_key(self) -> tuple[str, str]:
        key = self.access_key("CREATE")
        return key["ids"][0], base64.b64decode(key["secret"]["bytes"]).decode()


def access_keys(cluster: WithSqs, admin: Admin) -> None:
    expect("any credentials", error_of(cluster.client(1).list_queues), None)
    admin.enable_authentication()
    expect("unknown credentials", error_of(cluster.client(1).list_queues), "InvalidClientTokenId")
    for node in range(3):
        key = admin.create_key()
        sqs = cluster.client(node, key)
        url = sqs.create_queue(QueueName="celery-keys")["QueueUrl"]
        expect("a signed send", error_of(sqs.send_message, QueueUrl=url, MessageBody="é  x"), None)
        expect("another queue", error_of(sqs.create_queue, QueueName="other"), "AccessDenied")
        expect("a wrong secret", error_of(cluster.client(node, (key[0], "x")).list_queues), "SignatureDoesNotMatch")
        admin.access_key("DELETE", id=key[0])
        expect("a deleted key", error_of(sqs.send_message, QueueUrl=url, MessageBody="x"), "InvalidClientTokenId")


def find_leader(cluster: WithSqs, admin: Admin) -> int:
    found: list[int] = []

    def known() -> bool:
        for node, port in enumerate(cluster.ports):
            status = fetch(port, "POST", "/v3/maintenance/status", "{}", admin.headers)
            if status and status.get("leader") == status["header"]["member_id"]:
                found.append(node)
        return bool(found)

    wait_until("there is a leader", known)
    return found[-1]


@contextlib.contextmanager
def celery_worker(cluster: WithSqs) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "celery", "--app", "sqs_tasks", "worker", "--concurrency", "2"]
    worker = cluster.run(command, start_new_session=True)
    try:
        yield worker
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


def celery(cluster: WithSqs, admin: Admin) -> None:
    key, leader = admin.create_key(), find_leader(cluster, admin)
    follower = (leader + 1) % 3
    os.environ["BROKER_URL"] = f"sqs://{key[0]}:{key[1]}@{cluster.sqs_address(follower)}"
    touch = importlib.import_module("sqs_tasks").touch
    done = cluster.folder / "done"
    done.mkdir()
    sqs = cluster.client(follower, key)

    def finished() -> int:
        expect("the worker's exit code", worker.poll(), None)
        return len(list(done.iterdir()))

    def is_empty() -> bool:
        counts = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        return set(sqs.get_queue_attributes(QueueUrl="celery", AttributeNames=counts)["Attributes"].values()) == {"0"}

    with celery_worker(cluster) as worker:
        for task in range(TASKS):
            touch.delay(str(done / str(task)))
            if task == TASKS // 3:
                wait_until("the worker has started", lambda: finished() > 0)
                cluster.processes[leader].kill()
        wait_until("every task has run", lambda: finished() == TASKS)
        wait_until("every task is acknowledged", is_empty)


def main() -> None:
    with running(WithSqs, sys.argv[1], 3) as cluster:
        admin = Admin(cluster)
        access_keys(cluster, admin)
        celery(cluster, admin)
    print(f"access keys work on every node, and Celery ran all {TASKS} tasks across a leader kill")


if __name__ == "__main__":
    main()
