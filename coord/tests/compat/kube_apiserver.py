"""Runs kube-apiserver on a three-node cluster.

Usage: .ci/kubernetes

ConfigMaps bypass the API server's watch cache, so their lists and watches reach quorate. The custom resource
uses the cache, which depends on watch progress for consistent reads.
"""

import http.client
import json
import secrets
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlencode

from harness import (
    TIMEOUT_SECONDS,
    Cluster,
    Quorate,
    expect,
    free_ports,
    running,
    wait_until,
)

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
WIDGETS = "/apis/example.test/v1/namespaces/default/widgets"
TYPES = {
    CONFIG_MAPS: {"apiVersion": "v1", "kind": "ConfigMap"},
    WIDGETS: {"apiVersion": "example.test/v1", "kind": "Widget"},
}


def name_of(item: Any) -> str:
    return item["metadata"]["name"]


def version_of(item: Any) -> int:
    return int(item["metadata"]["resourceVersion"])


def new_object(path: str, name: str) -> dict[str, Any]:
    return {**TYPES[path], "metadata": {"name": name}, "data": {"value": name}}


class Api:
    """A client of the API server."""

    def __init__(self, host: str, port: int, certificate: str, token: str | None = None) -> None:
        self.host, self.port, self.certificate, self.token = host, port, certificate, token
        self.tls = ssl.create_default_context(cafile=certificate)

    @contextmanager
    def open(
        self, method: str, path: str, body: Any, query: dict[str, Any]
    ) -> Iterator[http.client.HTTPResponse]:
        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        connection = http.client.HTTPSConnection(
            self.host, self.port, timeout=TIMEOUT_SECONDS, context=self.tls
        )
        with closing(connection):
            connection.request(method, f"{path}?{urlencode(query)}", body and json.dumps(body), headers)
            yield connection.getresponse()

    def request(self, method: str, path: str, body: Any = None, **query: Any) -> tuple[int, Any]:
        with self.open(method, path, body, query) as response:
            is_json = response.getheader("Content-Type") == "application/json"
            return response.status, json.load(response) if is_json else response.read()

    def expect(self, status: int, method: str, path: str, body: Any = None, **query: Any) -> Any:
        actual, reply = self.request(method, path, body, **query)
        expect(f"{method} {path} {query} returned {reply!r:.500}; status", actual, status)
        return reply

    def is_ready(self) -> bool:
        try:
            return all(
                self.request("GET", path)[0] == 200 for path in ("/readyz", "/api/v1/namespaces/default")
            )
        except OSError:
            return False

    def create(self, path: str, name: str) -> Any:
        return self.expect(201, "POST", path, new_object(path, name))

    def watch(self, path: str, after: int) -> Iterator[tuple[str, Any]]:
        """Yields event types and objects, and resumes when the server ends the watch."""
        while True:
            with self.open("GET", path, None, {"watch": "true", "resourceVersion": after}) as response:
                expect(f"status of a watch of {path}", response.status, 200)
                for line in response:
                    event = json.loads(line)
                    yield event["type"], event["object"]
                    after = version_of(event["object"]) if event["type"] != "ERROR" else after


@contextmanager
def api_server(program: str, cluster: Cluster, compaction_interval: str) -> Iterator[Api]:
    folder, port, token = cluster.folder, free_ports(1), secrets.token_hex()
    key, certificate, tokens, log = (
        folder / name for name in ("api.key", "api.pem", "tokens.csv", "api.log")
    )
    if not key.exists():
        subject = ["-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1"]
        generate = [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-keyout",
            key,
            "-out",
            certificate,
        ]
        subprocess.run([*generate, *subject], check=True, capture_output=True)
    tokens.write_text(f"{token},admin,admin,system:masters\n")
    flags = {
        "etcd-servers": ",".join(f"http://{endpoint}" for endpoint in cluster.endpoints),
        "etcd-compaction-interval": compaction_interval,
        "watch-cache-sizes": "configmaps#0",
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "secure-port": port,
        "tls-cert-file": certificate,
        "tls-private-key-file": key,
        "token-auth-file": tokens,
        "authorization-mode": "RBAC",
        "service-account-issuer": f"https://127.0.0.1:{port}",
        "service-account-key-file": key,
        "service-account-signing-key-file": key,
        "service-cluster-ip-range": "10.0.0.0/24",
    }
    api = Api("127.0.0.1", port, str(certificate), token)
    with log.open("wb") as output:
        command = [program, *(f"--{flag}={value}" for flag, value in flags.items())]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def ready() -> bool:
        expect("exit status of kube-apiserver", process.poll(), None)
        return api.is_ready()

    try:
        wait_until("kube-apiserver is ready", ready)
        yield api
    except BaseException:
        print("--- end of the log of kube-apiserver", log.read_text()[-6000:], sep="\n", file=sys.stderr)
        raise
    finally:
        process.kill()
        process.wait()


def define_widgets(api: Api) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "example.test",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": "widgets.example.test"}, "spec": spec}
    api.expect(201, "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    wait_until("the custom resource is served", lambda: api.request("GET", WIDGETS)[0] == 200)


def check_crud(api: Api, path: str) -> None:
    before = version_of(api.expect(200, "GET", path))
    url = f"{path}/crud"
    created = api.create(path, "crud")
    api.expect(409, "POST", path, new_object(path, "crud"))
    expect("the created object", api.expect(200, "GET", url), created)
    updated = api.expect(200, "PUT", url, {**created, "data": {"value": "updated"}})
    api.expect(409, "PUT", url, {**created, "data": {"value": "stale"}})
    expect("the list after an update", api.expect(200, "GET", path)["items"][0]["data"], {"value": "updated"})
    api.expect(200, "DELETE", url)
    api.expect(404, "GET", url)

    events = api.watch(path, before)
    expect("the first event", next(events), ("ADDED", created))
    expect("the second event", next(events), ("MODIFIED", updated))
    kind, deleted = next(events)
    expect("the third event", (kind, deleted["data"]), ("DELETED", updated["data"]))
    print(f"{TYPES[path]['kind']}: create, read, update, delete and watch", flush=True)


def check_pages(api: Api, path: str) -> None:
    """Every page must come from the first page's revision, whatever is written meanwhile."""
    names = [name_of(api.create(path, f"page-{number:03}")) for number in range(100)]
    pages = [api.expect(200, "GET", path, limit=7)]
    expect("items after the first page", pages[0]["metadata"]["remainingItemCount"], 93)
    api.expect(200, "DELETE", f"{path}/page-050")
    api.create(path, "page-100")
    while token := pages[-1]["metadata"].get("continue"):
        pages.append(api.expect(200, "GET", path, limit=7, **{"continue": token}))
    expect("the listed names", [name_of(item) for page in pages for item in page["items"]], names)
    expect("the pages' versions", [version_of(page) for page in pages], [version_of(pages[0])] * 15)
    print(f"{TYPES[path]['kind']}: 15 pages from one revision", flush=True)


class Load:
    """Writers and a watcher of one resource."""

    def __init__(self, api: Api, path: str, pool: ThreadPoolExecutor, stop: threading.Event) -> None:
        self.api, self.path, self.stop = api, path, stop
        self.start = version_of(api.expect(200, "GET", path))
        self.acknowledged: list[tuple[int, str]] = []
        self.watcher: Future[Any] = pool.submit(self.watch)
        self.writers: list[Future[Any]] = [pool.submit(self.write, writer) for writer in range(3)]

    def write(self, writer: int) -> None:
        count = 0
        while not self.stop.is_set():
            count += 1
            status, reply = self.api.request(
                "POST", self.path, new_object(self.path, f"load-{writer}-{count}")
            )
            if status == 201:
                self.acknowledged.append((version_of(reply), name_of(reply)))
            elif status < 500 and status != 429:
                sys.exit(f"FAILED: a write under load returned {reply}")

    def watch(self) -> list[tuple[int, str]]:
        seen: list[tuple[int, str]] = []
        events = self.api.watch(self.path, self.start)
        while not seen or seen[-1][1] != "last":
            kind, item = next(events)
            expect(f"type of the event for {item}", kind, "ADDED")
            seen.append((version_of(item), name_of(item)))
        return seen

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 100

        def reached() -> bool:
            for task in (self.watcher, *self.writers):
                if task.done():
                    task.result()
            return len(self.acknowledged) >= goal

        wait_until(f"writes to {self.path} succeed", reached)

    def verify(self) -> None:
        for writer in self.writers:
            writer.result()
        end = version_of(self.api.create(self.path, "last"))
        items = [
            item for item in self.api.expect(200, "GET", self.path)["items"] if version_of(item) > self.start
        ]
        expect(
            "objects with wrong data", [item for item in items if item["data"]["value"] != name_of(item)], []
        )
        stored = sorted((version_of(item), name_of(item)) for item in items if version_of(item) <= end)
        expect("acknowledged writes that are lost", set(self.acknowledged) - set(stored), set())
        expect("the watched writes", self.watcher.result(TIMEOUT_SECONDS), stored)
        print(
            f"{TYPES[self.path]['kind']}: all {len(self.acknowledged)} writes stored and watched", flush=True
        )


def check_leader_kills(api: Api, cluster: Quorate, pool: ThreadPoolExecutor) -> None:
    stop = threading.Event()
    loads = [Load(api, path, pool, stop) for path in TYPES]

    def wait_for_writes() -> None:
        for load in loads:
            load.wait_for_writes()

    for _ in range(3):
        wait_for_writes()
        node = cluster.endpoints.index(cluster.leader())
        cluster.processes[node].kill()
        cluster.processes[node].wait()
        print(f"killed the leader, node {node + 1}", flush=True)
        wait_for_writes()
        cluster.processes[node] = cluster.start_node(node)
        cluster.wait(node)
    stop.set()
    for load in loads:
        load.verify()


def check_compaction(api: Api) -> None:
    page = api.expect(200, "GET", CONFIG_MAPS, limit=1)
    old = version_of(page)
    # A watch starts after `old`, so the compaction must pass that revision too.
    written = [api.create(CONFIG_MAPS, f"compaction-{number}") for number in range(2)]
    exact = {"resourceVersion": version_of(written[0]), "resourceVersionMatch": "Exact"}
    wait_until("kube-apiserver compacts", lambda: api.request("GET", CONFIG_MAPS, **exact)[0] == 410)
    api.expect(410, "GET", CONFIG_MAPS, limit=1, **{"continue": page["metadata"]["continue"]})
    kind, status = next(api.watch(CONFIG_MAPS, old))
    expect("a watch from a compacted revision", (kind, status.get("code")), ("ERROR", 410))
    for item in written:
        expect("an object after compaction", api.expect(200, "GET", f"{CONFIG_MAPS}/{name_of(item)}"), item)
    print("compaction expires old lists, pages and watches", flush=True)


def main(quorate: str, program: str) -> None:
    subprocess.run([program, "--version"], check=True)
    # The pool outlives the API server, whose exit ends the threads after a failure.
    with running(Quorate, quorate, 3) as cluster, ThreadPoolExecutor(8) as pool:
        with api_server(program, cluster, compaction_interval="0") as api:
            define_widgets(api)
            for path in TYPES:
                check_crud(api, path)
                check_pages(api, path)
            check_leader_kills(api, cluster, pool)
            stored = api.expect(200, "GET", WIDGETS)["items"]
        with api_server(program, cluster, compaction_interval="1s") as api:
            check_compaction(api)
            wait_until("the custom resource is served", lambda: api.request("GET", WIDGETS)[0] == 200)
            expect("objects after a restart and compaction", api.expect(200, "GET", WIDGETS)["items"], stored)
        subprocess.run([quorate, "hash", "--endpoints", ",".join(cluster.endpoints)], check=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2])
