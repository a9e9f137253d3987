"""Kills three processes of a release's `bank` example under deposits, and upgrades them.

Usage: python3 coord/tests/compat/bank_upgrade.py OLD_BANK NEW_BANK

Each process deposits 1 at a time into an account of its own, so each reply must be the previous one plus 1.
After every step, each node must report the acknowledged balance of every process that has ended.
"""

import os
import secrets
import subprocess
import sys
import tempfile
import threading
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
# The example keeps the defaults. A node takes a snapshot after 64 MiB of commands, and keeps 16 MiB of the log before it.
KEPT_BYTES = 16 << 20
# The rest of the log is then removed in steps of 1 MiB, which alternate with the commits. This is a generous bound.
COMPACTION_STEPS = 256
LARGE_ACCOUNT = "x" * (512 << 10)


class Process:
    """One run of a node, and the thread that makes its deposits."""

    def __init__(self, binary: str, settings: dict[str, str], log: Path) -> None:
        self.log = log
        self.account = log.stem
        self.acknowledged = 0
        self.error: str | None = None
        self.ending = threading.Event()
        self.lock = threading.Lock()
        with log.open("w") as file:
            self.child = subprocess.Popen(
                [binary], env=os.environ | settings, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, bufsize=0
            )
        self.thread = threading.Thread(target=self.load, daemon=True)
        self.thread.start()

    def deposit(self, account: str, amount: int) -> int | None:
        """Returns the new balance, or None if the process has exited."""
        assert self.child.stdin and self.child.stdout
        with self.lock:
            try:
                self.child.stdin.write(f"{account} {amount}\n".encode())
            except BrokenPipeError:
                return None
            reply = self.child.stdout.readline()
        return int(reply) if reply else None

    def load(self) -> None:
        # The pause lets other threads take the lock.
        while not self.ending.wait(0.001):
            balance = self.deposit(self.account, 1)
            if balance is None and self.ending.is_set():
                return
            if balance != self.acknowledged + 1:
                self.error = f"{self.account}: the reply after {self.acknowledged} deposits was {balance}"
                return
            self.acknowledged += 1

    def end(self, kill: bool) -> set[int]:
        """Ends the process, and returns the balances that its account may have."""
        assert self.child.stdin
        self.ending.set()
        if kill:
            self.child.kill()
        self.thread.join(TIMEOUT_SECONDS)
        self.child.stdin.close()
        expect(f"the exit status of {self.account}", self.child.wait(TIMEOUT_SECONDS), -9 if kill else 0)
        expect("the error", self.error, None)
        return {self.acknowledged, self.acknowledged + 1} if kill else {self.acknowledged}


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        base = free_ports(len(NODES))
        self.addresses = [f"127.0.0.1:{base + 10 * node}" for node in NODES]
        self.secret = secrets.token_hex(32)
        self.running: dict[int, Process] = {}
        self.started: list[Process] = []
        # The possible balances of the accounts that get no more deposits.
        self.balances: dict[str, set[int]] = {}

    def settings(self, node: int) -> dict[str, str]:
        return {
            "DATA": str(self.folder / str(node)),
            "ADDRESS": self.addresses[node],
            "PEERS": ",".join(self.addresses),
            "QUORATE_SECRET": self.secret,
        }

    def start(self, node: int, binary: str) -> None:
        process = Process(binary, self.settings(node), self.folder / f"node-{node + 1}-run-{len(self.started)}.log")
        self.running[node] = process
        self.started.append(process)

    def end(self, node: int, kill: bool) -> None:
        process = self.running.pop(node)
        self.balances[process.account] = process.end(kill)

    def kill_all(self) -> None:
        for process in self.running.values():
            process.ending.set()
        for process in self.running.values():
            process.child.kill()
        for node in list(self.running):
            self.end(node, kill=True)

    def wait_for_deposits(self, count: int) -> None:
        """Waits until every running node has acknowledged `count` more deposits."""
        goals = {process: process.acknowledged + count for process in self.running.values()}

        def reached() -> bool:
            for process in goals:
                expect("the error", process.error, None)
            return all(process.acknowledged >= goal for process, goal in goals.items())

        wait_until(f"every node acknowledges {count} deposits", reached)

    def wait_for_compaction(self) -> None:
        """Writes large commands until every running node has a snapshot far beyond its current log."""
        process = next(iter(self.running.values()))

        def write() -> None:
            expect("the balance of the large account", process.deposit(LARGE_ACCOUNT, 0), 0)

        for _ in range(2 * KEPT_BYTES // len(LARGE_ACCOUNT)):
            write()
        earlier = set(self.folder.glob("*/*.snapshot"))

        def taken() -> bool:
            write()
            return all(set(self.folder.glob(f"{node}/*.snapshot")) - earlier for node in self.running)

        wait_until("every node takes a snapshot", taken)
        self.wait_for_deposits(COMPACTION_STEPS)

    def check(self, step: str) -> None:
        self.wait_for_deposits(20)
        for account, possible in self.balances.items():
            for node, process in self.running.items():
                balance = process.deposit(account, 0)
                if balance not in possible:
                    sys.exit(f"FAILED: {step}: node {node + 1} reports {balance} for {account}, not {possible}")
                possible &= {balance}
        for process in self.started:
            log = process.log.read_text()
            # A node that cannot read its data would otherwise pass by replacing itself.
            for text in ("divergence", "rejoin under a new id"):
                if text in log:
                    sys.exit(f"FAILED: {step}: {process.log.name} contains '{text}'")
        total = sum(process.acknowledged for process in self.started)
        print(f"{step}: none of {total} deposits is lost or doubled", flush=True)


def upgrade_one_too_early(cluster: Cluster, old: str, new: str) -> None:
    cluster.end(0, kill=False)
    before = digests(cluster.folder / "0")
    cluster.start(0, new)
    waiting = cluster.running.pop(0)
    wait_until("node 1 says why it waits", lambda: WAITS_FOR_STOP in waiting.log.read_text())
    cluster.wait_for_deposits(50)
    waiting.end(kill=True)
    expect("the data of node 1", digests(cluster.folder / "0"), before)

    cluster.start(0, old)
    cluster.check("node 1 upgraded too early, and rolled back")


def refuse_rollback(cluster: Cluster, old: str, new: str) -> None:
    """Checks that the old release fails in an upgraded cluster, and harms nothing."""
    cluster.end(0, kill=False)
    ended = subprocess.run(
        [old], env=os.environ | cluster.settings(0), input=b"", capture_output=True, timeout=TIMEOUT_SECONDS, check=False
    )
    expect("the old release fails", ended.returncode != 0, True)
    print(ended.stderr.decode().splitlines()[-1])
    cluster.start(0, new)
    cluster.check("node 1 refused a late rollback")


def upgrade(cluster: Cluster, old: str, new: str) -> None:
    for node in NODES:
        cluster.start(node, old)
    cluster.check("before the upgrade")
    upgrade_one_too_early(cluster, old, new)

    cluster.kill_all()
    for node in NODES:
        cluster.start(node, new)
    cluster.check("all nodes killed and upgraded")
    refuse_rollback(cluster, old, new)

    for node in NODES:
        cluster.end(node, kill=True)
        cluster.wait_for_compaction()
        cluster.start(node, new)
        cluster.check(f"node {node + 1} killed, and restored from a snapshot")
        expect("a snapshot was installed", "snapshot installed" in cluster.running[node].log.read_text(), True)

    cluster.kill_all()
    for node in NODES:
        cluster.start(node, new)
    cluster.check("after a full restart")


def main(old: str, new: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder))
        try:
            upgrade(cluster, old, new)
        except BaseException:
            for process in cluster.started[-len(NODES) :]:
                lines = process.log.read_text().splitlines()
                print(f"--- end of {process.log.name}", *lines[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            for process in cluster.started:
                process.child.kill()
                process.child.wait()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
