"""Runs clusters on emulated aarch64: a new one, and one whose data directories were written natively.

Usage: emulated.py NATIVE_QUORATE AARCH64_QUORATE
"""

import signal
import subprocess
import sys

from harness import Quorate, ask, expect, running, wait_until

NATIVE, EMULATED = sys.argv[1:]


class Cluster(Quorate):
    def command(self, node):
        emulator = ["qemu-aarch64"] if self.program == EMULATED else []
        return [*emulator, *super().command(node)]

    def call(self, node, *arguments):
        command = [NATIVE, *arguments, "--endpoints", self.endpoints[node]]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def write(self, node, key):
        wait_until(f"{key} is written", lambda: self.call(node, "put", key, key * 100).returncode == 0)

    def expect_keys(self, keys):
        for node in range(3):
            found = self.call(node, "get", "--prefix", "key").stdout.split()
            expect(f"the keys of node {node + 1}", found, [text for key in keys for text in (key, key * 100)])
        hashes = {ask(port, "/v3/maintenance/hashkv")["hash"] for port in self.ports}
        expect("the number of different hashes", len(hashes), 1)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def restart(self, node):
        self.processes[node] = self.start_node(node)
        self.wait(node)


with running(Cluster, EMULATED, 3) as cluster:
    cluster.write(0, "key1")
    leader = cluster.endpoints.index(cluster.leader())
    cluster.kill(leader)
    cluster.write((leader + 1) % 3, "key2")
    cluster.restart(leader)
    cluster.expect_keys(["key1", "key2"])
    print("a cluster on aarch64 survives the loss of its leader")

with running(Cluster, NATIVE, 3, "--snapshot-entries=10") as cluster:
    cluster.write(0, "key1")
    for _ in range(8):
        cluster.write(0, "key2")
    wait_until("each node has a snapshot", lambda: all(any(cluster.data(node).rglob("*.snapshot")) for node in range(3)))
    cluster.kill(0)
    cluster.program = EMULATED
    cluster.restart(0)
    cluster.write(0, "key3")
    cluster.expect_keys(["key1", "key2", "key3"])
    cluster.stop(signal.SIGKILL)
    cluster.start()
    cluster.expect_keys(["key1", "key2", "key3"])
    expect("the exit codes", cluster.stop(), [0, 0, 0])
    print("aarch64 opens native data directories, and works with native peers")
