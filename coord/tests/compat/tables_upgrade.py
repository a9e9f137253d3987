"""Kills three processes of a release's `tables` example right after writes, and upgrades them.

Usage: python3 coord/tests/compat/tables_upgrade.py OLD_TABLES NEW_TABLES

After every step, each node must have the last acknowledged value of every key.
"""

import http.client
import os
import random
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import (
    TIMEOUT_SECONDS,
    WAITS_FOR_STOP,
    digests,
    expect,
    free_ports,
    wait_until,
)

NODES = range(3)
KEYS = 200
# Each step writes for this many seconds, and so across as many checkpoints.
STEP_SECONDS = 3


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.base = free_ports(len(NODES))
        self.secret = secrets.token_hex(32)
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.values: dict[str, bytes] = {}
        self.random = random.Random(0)

    def log(self, node: int) -> Path:
        return self.folder / f"node-{node + 1}.log"

    def spawn(self, node: int, binary: str) -> None:
        addresses = [f"127.0.0.1:{self.base + 10 * other}" for other in NODES]
        settings = {
            "DATA": str(self.folder / str(node)),
            "HTTP": addresses[node],
            "ADDRESS": addresses[node],
            "PEERS": ",".join(addresses),
            "QUORATE_SECRET": self.secret,
        }
        with self.log(node).open("a") as log:
            self.running[node] = subprocess.Popen([binary], env=os.environ | settings, stdout=subprocess.PIPE, stderr=log)

    def wait_until_started(self, node: int) -> None:
        output = self.running[node].stdout
        assert output
        os.set_blocking(output.fileno(), False)

        def has_started() -> bool:
            expect(f"the exit status of node {node + 1}", self.running[node].poll(), None)
            return bool(output.readline())

        wait_until(f"node {node + 1} starts", has_started)

    def kill(self, node: int) -> None:
        process = self.running.pop(node)
        process.kill()
        process.wait()

    def start_all(self, binary: str) -> None:
        for node in NODES:
            self.spawn(node, binary)
        for node in NODES:
            self.wait_until_started(node)

    def restart(self, node: int, binary: str, wipe: bool = False) -> None:
        """Keeps a node down until it has missed writes."""
        self.kill(node)
        self.write()
        if wipe:
            shutil.rmtree(self.folder / str(node) / "state")
        self.spawn(node, binary)
        self.wait_until_started(node)

    def call(self, node: int, method: str, key: str, body: bytes | None = None) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self.base + 10 * node, timeout=TIMEOUT_SECONDS)
        try:
            connection.request(method, f"/keys/{key}", body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def write(self) -> None:
        """Overwrites and deletes random keys through every node."""
        end = time.monotonic() + STEP_SECONDS
        while time.monotonic() < end:
            node = self.random.choice(list(self.running))
            key = str(self.random.randrange(KEYS))
            if self.random.random() < 0.2:
                expected = 404 if self.values.pop(key, None) is None else 204
                expect("the status of a deletion", self.call(node, "DELETE", key)[0], expected)
            else:
                self.values[key] = self.random.randbytes(self.random.randrange(1, 4000))
                expect("the status of a write", self.call(node, "PUT", key, self.values[key])[0], 204)

    def check(self, step: str) -> None:
        self.write()
        for node in self.running:
            for key in map(str, range(KEYS)):
                expected = (200, self.values[key]) if key in self.values else (404, b"")
                expect(f"{step}: key {key} on node {node + 1}", self.call(node, "GET", key) == expected, True)

            # A node that cannot read its tables would otherwise pass by fetching a peer's.
            for text in ("is damaged", "divergence", "not the confirmed one", "rejoin under a new id"):
                expect(f"{step}: '{text}' in the log of node {node + 1}", text in self.log(node).read_text(), False)
        print(f"{step}: all nodes have all {len(self.values)} keys", flush=True)

    def lose_tables(self, node: int, binary: str) -> None:
        """Deletes a node's tables, once its log no longer has the commands that wrote them."""
        # A node keeps 16 MiB of its log, and compacts the rest every 10 s.
        for _ in range(20):
            expect("the status of a large write", self.call(node, "PUT", "large", bytes(1 << 20))[0], 204)
        for _ in range(4):
            self.write()

        fetched = self.log(node).read_text().count("fetching one from a peer")
        self.restart(node, binary, wipe=True)
        expect("the tables were fetched", self.log(node).read_text().count("fetching one from a peer"), fetched + 1)


def upgrade_one_too_early(cluster: Cluster, old: str, new: str) -> None:
    cluster.kill(0)
    before = digests(cluster.folder / "0")
    cluster.spawn(0, new)
    wait_until("node 1 says why it waits", lambda: WAITS_FOR_STOP in cluster.log(0).read_text())
    cluster.kill(0)
    expect("the data of node 1", digests(cluster.folder / "0"), before)

    cluster.spawn(0, old)
    cluster.wait_until_started(0)
    cluster.check("node 1 upgraded too early, and rolled back")


def upgrade(cluster: Cluster, old: str, new: str) -> None:
    cluster.start_all(old)
    cluster.check("before the upgrade")
    upgrade_one_too_early(cluster, old, new)

    # The last writes are in no checkpoint yet.
    cluster.write()
    for node in NODES:
        cluster.kill(node)
    cluster.start_all(new)
    cluster.check("all nodes killed and upgraded")

    cluster.lose_tables(0, new)
    cluster.check("node 1 has fetched a peer's tables")

    cluster.kill(0)
    cluster.spawn(0, old)
    expect("the old release fails", cluster.running[0].wait(TIMEOUT_SECONDS) != 0, True)
    print(cluster.log(0).read_text().splitlines()[-1])

    for node in NODES:
        cluster.restart(node, new)
    cluster.check("all have restarted")


def main() -> None:
    old, new = sys.argv[1:]
    with tempfile.TemporaryDirectory(prefix="tables-upgrade-") as folder:
        cluster = Cluster(Path(folder))
        try:
            upgrade(cluster, old, new)
        except BaseException:
            for node in NODES:
                print(f"--- node {node + 1}", *cluster.log(node).read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            for node in list(cluster.running):
                cluster.kill(node)


if __name__ == "__main__":
    main()
