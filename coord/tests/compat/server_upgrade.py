"""Stops a three-node cluster of a release under load and upgrades it.

Usage: python3 coord/tests/compat/server_upgrade.py OLD_VERSION OLD_BINARY NEW_BINARY

Before that, one node is upgraded too early. Afterwards, one returns with the old release. Neither may do harm.
After every step, each node must hold every acknowledged write at the revision it was acknowledged with, and all nodes
must have the same hash of their whole state, which includes busy queues and a stream.
"""

import base64
import contextlib
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness import (
    TIMEOUT_SECONDS,
    WAITS_FOR_STOP,
    Quorate,
    ask,
    digests,
    expect,
    running,
    wait_until,
)

NODES = range(3)
SNAPSHOT_ENTRIES = 100


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def execute(port: int, *operations: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the outcomes of independent queue and stream operations, or none if the request has failed."""
    return (ask(port, "/v3/messaging/execute", operations=operations, independent=True) or {}).get("outcomes", [])


def on_queue(name: str, **action: object) -> dict[str, Any]:
    return {"queue": {"queue": name, **action}}


def on_stream(**action: object) -> dict[str, Any]:
    return {"stream": {"stream": encode("events"), **action}}


class MixedCluster(Quorate):
    """A cluster in which each node has its own binary and its own writer."""

    def prepare(self) -> None:
        super().prepare()
        self.binaries = [self.program for _ in NODES]
        self.has_messaging = False
        # Key, value and revision of the writes that each node acknowledged.
        self.acknowledged: list[list[tuple[str, str, str]]] = [[] for _ in NODES]
        # A node's writer holds its lock during each step.
        self.steps = [threading.Lock() for _ in NODES]

    def command(self, node: int) -> list[str | Path]:
        snapshots = [f"--snapshot-entries={SNAPSHOT_ENTRIES}", "--snapshot-keep=10"]
        return [self.binaries[node], *super().command(node)[1:], *snapshots]

    def write(self, node: int, stop: threading.Event) -> None:
        count = 0
        while not stop.wait(0.02):
            count += 1
            key, value = encode(f"load/{node}/{count}"), encode(f"value {node} {count}")
            with self.steps[node]:
                if reply := ask(self.ports[node], "/v3/kv/put", key=key, value=value):
                    self.acknowledged[node].append((key, value, reply["header"]["revision"]))
                if self.has_messaging and count % 2:
                    self.use_messaging(node, count // 2)

    def create_messaging(self) -> None:
        operations = [on_stream(create_group={"group": encode("g"), "create_stream": True})]
        for kind in ("", ".fifo"):
            settings = {"dead_letter_queue": f"dead{kind}", "max_receives": 2, "visibility_seconds": 1}
            operations += [on_queue(f"dead{kind}", create={}), on_queue(f"jobs{kind}", create={"settings": settings})]
        wait_until("the queues are created", lambda: execute(self.ports[0], *operations))
        self.has_messaging = True

    def use_messaging(self, node: int, count: int) -> None:
        """Of every three messages, one is deleted. The others are always released or time out, and become dead letters."""
        port, body = self.ports[node], encode(f"{node} {count}")
        for name, order in (("jobs", {}), ("jobs.fifo", {"group": str(count % 20), "deduplication_id": body})):
            send = on_queue(name, send={"content": {"body": body, **order}})
            for outcome in execute(port, send, on_queue(name, receive={"limit": 3}))[1:]:
                messages = outcome.get("queue", {}).get("messages", [])
                fates = [(it, int(base64.b64decode(it["content"]["body"]).split()[1]) % 3) for it in messages]
                endings = [(it, ("acknowledge", "change_visibility")[fate]) for it, fate in fates if fate < 2]
                execute(port, *(on_queue(name, **{end: {"receipt": it["receipt"]}}) for it, end in endings))
        append = on_stream(append={"fields": [{"name": body, "value": body}], "trim": {"max_length": 100}})
        execute(port, append, on_stream(read_group={"group": encode("g"), "consumer": encode(str(node))}))

    def check_hashes(self, step: str) -> None:
        def agree() -> bool:
            hashes = {(ask(port, "/v3/maintenance/hash") or {}).get("hash") for port in self.ports}
            return len(hashes) == 1 and None not in hashes

        with contextlib.ExitStack() as paused:
            for lock in self.steps:
                paused.enter_context(lock)
            wait_until(f"{step.strip()}: the nodes have the same state", agree)

    def accepts_stream_limit(self) -> bool:
        """The first two releases lack this."""
        return any("stream" in outcome for outcome in execute(self.ports[0], on_stream(set_max_bytes=1 << 20)))

    def check_messaging_was_used(self) -> None:
        describe = [on_queue(name, describe={}) for name in ("dead", "dead.fifo")]
        *dead, events = execute(self.ports[0], *describe, on_stream(length={}))
        expect("there are dead letters", ["ready" in it["queue"]["queues"][0] for it in dead], [True, True])
        expect("the stream's length", events["stream"]["count"], "100")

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

    def end(self, node: int, how: signal.Signals) -> None:
        self.processes[node].send_signal(how)
        expected = 0 if how == signal.SIGTERM else -how
        expect(f"the exit status of node {node + 1}", self.processes[node].wait(TIMEOUT_SECONDS), expected)

    def begin(self, node: int, binary: str) -> None:
        self.binaries[node] = binary
        self.processes[node] = self.start_node(node)

    def count_in_log(self, text: str) -> int:
        return (self.folder / "log").read_text(errors="replace").count(text)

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
        self.check_hashes(step)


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


def upgrade_one_too_early(cluster: MixedCluster, old: str, new: str) -> None:
    cluster.end(0, signal.SIGTERM)
    before = digests(cluster.data(0))
    cluster.begin(0, new)
    wait_until("node 1 says why it cannot serve", lambda: cluster.count_in_log(WAITS_FOR_STOP))
    cluster.wait_for_writes(1, 50)
    cluster.end(0, signal.SIGTERM)
    expect("the data of node 1", digests(cluster.data(0)), before)

    cluster.begin(0, old)
    cluster.check("node 1 upgraded too early, and rolled back")


def upgrade_all(cluster: MixedCluster, old: str, new: str) -> None:
    for node, how in zip(NODES, (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL), strict=True):
        cluster.end(node, how)
    for node in (0, 1):
        cluster.begin(node, new)
    cluster.wait_for_writes(0, 20)

    cluster.begin(2, old)
    cluster.wait_for_writes(0, 200)
    expect("the old node serves", cluster.answers(cluster.ports[2]), False)
    cluster.processes[2].kill()
    cluster.processes[2].wait()

    cluster.begin(2, new)
    cluster.check("all nodes upgraded, the last after a start of the old release")


def upgrade(cluster: MixedCluster, old_version: str, old: str, new: str) -> None:
    if old_version != "0.1.0":
        cluster.create_messaging()
    cluster.wait_for_compaction(0)
    cluster.check("before the upgrade")

    upgrade_one_too_early(cluster, old, new)
    upgrade_all(cluster, old, new)

    if not cluster.has_messaging:
        cluster.create_messaging()
    expect("the upgraded cluster accepts a stream limit", cluster.accepts_stream_limit(), True)
    for node in NODES:
        other = (node + 1) % len(NODES)
        cluster.end(node, signal.SIGKILL)
        cluster.wait_for_writes(other, 100)
        cluster.wait_for_compaction(other)
        cluster.begin(node, new)
        cluster.check(f"node {node + 1} killed")
    cluster.check_messaging_was_used()
    expect("nodes that have replaced themselves", cluster.count_in_log("rejoin under a new id"), 0)


def refuse_late_rollback(old: str, new: str) -> None:
    """Without a snapshot, only the store's version keeps the old release from skipping the new entries."""
    with running(Quorate, old, 1) as cluster:
        cluster.stop()
        cluster.program = new
        cluster.start()
        expect("a write", bool(ask(cluster.ports[0], "/v3/kv/put", key=encode("a"), value=encode("1"))), True)
        cluster.stop()

        cluster.program = old
        expect("the old release fails", cluster.start_node(0).wait(TIMEOUT_SECONDS) != 0, True)
        expect("it names the version", "unknown version" in cluster.end_of_log(), True)

        cluster.program = new
        cluster.start()
        expect("the write", ask(cluster.ports[0], "/v3/kv/range", key=encode("a"))["kvs"][0]["value"], encode("1"))


def main(old_version: str, old: str, new: str) -> None:
    # The first release has only manual identity.
    kind = ManualCluster if old_version == "0.1.0" else MixedCluster
    if kind is MixedCluster:
        refuse_late_rollback(old, new)

    with running(kind, old, len(NODES)) as cluster, ThreadPoolExecutor(len(NODES)) as pool:
        stop = threading.Event()
        writers = [pool.submit(cluster.write, node, stop) for node in NODES]
        try:
            upgrade(cluster, old_version, old, new)
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        cluster.stop()
        cluster.start()
        cluster.check_writes("after a full restart")
        subprocess.run([new, "hash", "--endpoints", ",".join(cluster.endpoints)], check=True)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
