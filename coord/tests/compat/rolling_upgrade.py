"""Upgrades a three-node cluster one node at a time under write load, in the recommended mode and with manual identity.

Usage: python3 coord/tests/compat/rolling_upgrade.py OLD_BINARY NEW_BINARY

In both mixed clusters an old and a new node each take the lead, send a snapshot to a follower of the other
version, and are then killed. After every step, each node must hold every acknowledged write
at the revision it was acknowledged with.
"""

import base64
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import TIMEOUT_SECONDS, Quorate, ask, running, wait_until

NODES = range(3)
SNAPSHOT_ENTRIES = 100


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class MixedCluster(Quorate):
    """A cluster in which each node has its own binary and its own writer."""

    def prepare(self) -> None:
        super().prepare()
        self.binaries = [self.program for _ in NODES]
        # Key, value and revision of the writes that each node acknowledged.
        self.acknowledged: list[list[tuple[str, str, str]]] = [[] for _ in NODES]

    def command(self, node: int) -> list[str | Path]:
        snapshots = [f"--snapshot-entries={SNAPSHOT_ENTRIES}", "--snapshot-keep=10"]
        return [self.binaries[node], *super().command(node)[1:], *snapshots]

    def write(self, node: int, stop: threading.Event) -> None:
        count = 0
        while not stop.wait(0.02):
            count += 1
            key, value = encode(f"load/{node}/{count}"), encode(f"value {node} {count}")
            if reply := ask(self.ports[node], "/v3/kv/put", key=key, value=value):
                self.acknowledged[node].append((key, value, reply["header"]["revision"]))

    def wait_for_writes(self, node: int, count: int) -> None:
        goal = len(self.acknowledged[node]) + count
        wait_until(f"node {node + 1} acknowledges writes", lambda: len(self.acknowledged[node]) >= goal)

    def wait_for_compaction(self, node: int) -> None:
        """Waits for a snapshot far enough ahead that the node drops all of its current log."""
        goal = int(self.status(node)["raftIndex"]) + SNAPSHOT_ENTRIES

        def taken() -> bool:
            files = self.data(node).rglob("*.snapshot")
            return any(int(file.name.split("-")[1], 16) > goal for file in files)

        wait_until(f"node {node + 1} takes a snapshot", taken)

    def restart(self, node: int, how: signal.Signals, snapshot_from: int | None = None) -> None:
        """Keeps a node down until it has missed writes, or needs a snapshot from the given node."""
        self.processes[node].send_signal(how)
        status = self.processes[node].wait(TIMEOUT_SECONDS)
        if status != (0 if how == signal.SIGTERM else -how):
            sys.exit(f"FAILED: node {node + 1} exited with status {status} after {how.name}")
        if snapshot_from is not None:
            self.wait_for_compaction(snapshot_from)
        self.wait_for_writes((node + 1) % len(NODES), 20)
        self.processes[node] = self.start_node(node)

    def transfer_leadership(self, node: int) -> None:
        member = self.status(node)["header"]["member_id"]

        def transferred() -> bool:
            command = [self.binaries[node], "move-leader", member, "--endpoints", ",".join(self.endpoints)]
            subprocess.run(command, check=False, stdout=subprocess.DEVNULL)
            return all(self.status(other).get("leader") == member for other in NODES)

        wait_until(f"node {member} leads", transferred)

    def read(self, node: int) -> set[tuple[str, str, str]]:
        """Reads every key from the node's own replica, linearizably."""
        reply: dict[str, list[dict[str, str]]] = {}

        def answered() -> bool:
            keys = {"key": encode("load/"), "range_end": encode("load0")}
            reply.update(ask(self.ports[node], "/v3/kv/range", **keys) or {})
            return bool(reply)

        wait_until(f"node {node + 1} answers a read", answered)
        return {(kv["key"], kv["value"], kv["mod_revision"]) for kv in reply.get("kvs", [])}

    def check_writes(self, step: str) -> None:
        expected = {write for writes in self.acknowledged for write in writes.copy()}
        for node in NODES:
            if lost := expected - self.read(node):
                sys.exit(f"FAILED: {step}: node {node + 1} lacks {len(lost)} writes, such as {min(lost)}")
        print(f"{step}: every node has all {len(expected)} acknowledged writes", flush=True)

    def check(self, step: str) -> None:
        for node in NODES:
            self.wait_for_writes(node, 20)
        self.check_writes(step)


class ManualCluster(MixedCluster):
    """Nodes with the ids, certificates and `node.toml` files that `quorate dev` of the old release wrote."""

    def prepare(self) -> None:
        super().prepare()
        dev = self.run([self.program, "dev", "--data", self.folder / "data", "--base-port", str(self.ports[0])])
        wait_until("quorate dev has started", lambda: all(map(self.answers, self.ports)))
        dev.terminate()
        dev.wait()
        for node in NODES:
            with (self.data(node) / "node.toml").open("a") as file:
                file.write(f"\n[snapshots]\nentries = {SNAPSHOT_ENTRIES}\nkeep-entries = 10\n")

    def command(self, node: int) -> list[str | Path]:
        return [self.binaries[node], "serve", "--config", self.data(node) / "node.toml"]


def upgrade(cluster: MixedCluster, binary: str) -> None:
    cluster.check("before the upgrade")
    for node, how in zip(NODES, (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM), strict=True):
        cluster.binaries[node] = binary
        cluster.restart(node, how)
        cluster.check(f"node {node + 1} upgraded after {how.name}")
        if node == NODES[-1]:
            break
        for version, leader, follower in (("old", node + 1, node), ("new", node, node + 1)):
            cluster.transfer_leadership(leader)
            cluster.check(f"  {version} leader")
            cluster.restart(follower, signal.SIGKILL, snapshot_from=leader)
            cluster.check(f"  {version} leader, follower killed")
            cluster.restart(leader, signal.SIGKILL)
            cluster.check(f"  {version} leader killed")


def main(old: str, new: str) -> None:
    for kind in (MixedCluster, ManualCluster):
        with running(kind, old, len(NODES)) as cluster, ThreadPoolExecutor(len(NODES)) as pool:
            stop = threading.Event()
            writers = [pool.submit(cluster.write, node, stop) for node in NODES]
            try:
                upgrade(cluster, new)
            finally:
                stop.set()
            for writer in writers:
                writer.result()
            cluster.stop()
            cluster.start()
            cluster.check_writes("after a full restart")
            subprocess.run([new, "hash", "--endpoints", ",".join(cluster.endpoints)], check=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2])
