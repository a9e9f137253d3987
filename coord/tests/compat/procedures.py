"""Runs the manual's procedures, with the same commands and variables, on the server and on an application.

Usage: python3 coord/tests/compat/procedures.py QUORATE SCHEDULER [PROCEDURE...]

It must run as root of its own network and mount namespaces, because it mounts small disks and cuts links.
"""

import atexit
import base64
import itertools
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, ask, expect, fetch, free_ports, wait_until

MIB = 1 << 20
PEER_PORT = 7000
HOSTS = (f"127.0.1.{number}" for number in itertools.count(1))


class Node:
    """One machine, with an address and a directory of its own."""

    def __init__(self, folder: Path) -> None:
        self.host = next(HOSTS)
        self.address = f"{self.host}:{PEER_PORT}"
        self.port = free_ports(1)
        self.disk = folder / self.host
        self.data = self.disk / "data"
        self.process: subprocess.Popen[bytes] | None = None
        self.disk.mkdir()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process:
            self.process.send_signal(how)
            self.process.wait(TIMEOUT_SECONDS)

    def empty(self) -> None:
        self.stop()
        shutil.rmtree(self.data)


class Site:
    """Three nodes of one program. Its items are numbers."""

    def __init__(self, folder: Path, quorate: str, program: str) -> None:
        self.folder, self.quorate, self.program = folder, quorate, program
        self.secret = folder / "secret"
        self.secret.write_text(secrets.token_hex())
        self.nodes = [Node(folder) for _ in range(3)]

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        raise NotImplementedError

    def add(self, node: Node, item: int) -> bool:
        raise NotImplementedError

    def delete(self, node: Node, item: int) -> bool:
        raise NotImplementedError

    def items(self, node: Node) -> set[int] | None:
        raise NotImplementedError

    def environment(self) -> dict[str, str]:
        peers = ",".join(node.address for node in self.nodes)
        return {"PATH": os.environ["PATH"], "QUORATE_PEERS": peers, "QUORATE_SECRET_FILE": str(self.secret)}

    def start(self, node: Node, **variables: str) -> None:
        command, own = self.command(node)
        settings = {"DATA": str(node.data), "ADVERTISE": node.address} | variables
        environment = self.environment() | own | {f"QUORATE_{name}": value for name, value in settings.items()}
        with (self.folder / f"{node.host}.log").open("ab") as log:
            node.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        atexit.register(node.process.kill)

    def form(self) -> None:
        for node in self.nodes:
            self.start(node)
        self.wait_until_healthy()
        for item in (1, 2):
            self.add_soon(item)

    def cluster(self, *arguments: str) -> tuple[int, dict[str, Any]]:
        command = [self.quorate, "cluster", *arguments, "--json"]
        done = subprocess.run(command, env=self.environment(), capture_output=True, check=False)
        return done.returncode, json.loads(done.stdout)

    def change(self, *arguments: str) -> dict[str, Any]:
        code, result = self.cluster(*arguments)
        expect(f"`cluster {' '.join(arguments)}`, which says {result}", code, 0)
        return result

    def members(self) -> list[dict[str, Any]]:
        return list(self.cluster("status")[1].get("members", []))

    def problems(self) -> set[str]:
        return {problem["kind"] for member in self.members() for problem in member["problems"]}

    def leader(self) -> Node:
        address = next(member["address"] for member in self.members() if member["role"] == "leader")
        return next(node for node in self.nodes if node.address == address)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            code, status = self.cluster("status")
            return code == 0 and len(status["members"]) == len(self.nodes) and status["survives"] == 1

        wait_until("the cluster is healthy", is_healthy)

    def add_soon(self, item: int) -> None:
        wait_until(f"item {item} is added", lambda: self.add(self.nodes[0], item))

    def expect_items(self, *items: int) -> None:
        for node in self.nodes:
            wait_until(f"{node.address} has the items {items}", lambda node=node: self.items(node) == set(items))


class Server(Site):
    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        return [self.program, "serve"], {"QUORATE_LISTEN_CLIENT": f"127.0.0.1:{node.port}"}

    @staticmethod
    def key(item: int) -> str:
        return base64.b64encode(str(item).encode()).decode()

    def add(self, node: Node, item: int) -> bool:
        return ask(node.port, "/v3/kv/put", key=self.key(item)) is not None

    def delete(self, node: Node, item: int) -> bool:
        return ask(node.port, "/v3/kv/deleterange", key=self.key(item)) is not None

    def items(self, node: Node) -> set[int] | None:
        reply = ask(node.port, "/v3/kv/range", key="AA==", range_end="AA==")
        return None if reply is None else {int(base64.b64decode(kv["key"])) for kv in reply.get("kvs", [])}


class Application(Site):
    """The `scheduler` example. An item is a job that is not due for centuries."""

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        ports = {"API": node.port, "MONITOR": node.port + 1, "HOOK": node.port + 2}
        return [self.program], {name: f"127.0.0.1:{port}" for name, port in ports.items()}

    @staticmethod
    def request(node: Node, key: str, request: dict[str, Any]) -> bool:
        headers = {"content-type": "application/json"}
        return "Ok" in (fetch(node.port, "POST", f"/requests/{key}", json.dumps(request), headers) or {})

    @staticmethod
    def jobs(node: Node) -> dict[int, int] | None:
        state = fetch(node.port, "GET", "/jobs")
        return None if state is None else {int(job["body"]): int(number) for number, job in state["jobs"].items()}

    def add(self, node: Node, item: int) -> bool:
        return self.request(node, f"add-{item}", {"Schedule": {"at_ms": 10**13, "body": str(item)}})

    def delete(self, node: Node, item: int) -> bool:
        return self.request(node, f"delete-{item}", {"Cancel": (self.jobs(node) or {})[item]})

    def items(self, node: Node) -> set[int] | None:
        jobs = self.jobs(node)
        return None if jobs is None else set(jobs)


def replace(site: Site) -> None:
    site.form()
    dead = site.nodes.pop()
    dead.stop(signal.SIGKILL)
    wait_until("the status names the silent voter", lambda: site.problems() == {"Quorum"})

    site.nodes.append(Node(site.folder))
    site.start(site.nodes[-1], JOIN_ONLY="true")
    wait_until("the new node is ready", lambda: sum(member["ready"] for member in site.members()) == 3)
    site.change("remove", dead.address)
    site.wait_until_healthy()
    site.expect_items(1, 2)


def resume(site: Site) -> None:
    def is_paused() -> bool:
        members = site.cluster("status")[1].get("members", [])
        kinds = [[problem["kind"] for problem in member["problems"]] for member in members if member["ready"]]
        return kinds == [["Timeline"]] * 3

    wait_until("all nodes are ready, and report the pause", is_paused)
    site.change("resume")
    site.wait_until_healthy()


def restore(site: Site) -> None:
    site.form()
    backup = shutil.copy(site.change("backup")["file"], site.folder)
    site.add_soon(3)
    for node in site.nodes:
        node.empty()

    # The others form no empty cluster while the restoring one is late.
    site.start(site.nodes[1])
    site.start(site.nodes[2], JOIN_ONLY="true")
    wait_until("they wait", lambda: sum(other["role"] == "starting" for other in site.cluster("status")[1].get("others", [])) == 2)
    site.start(site.nodes[0], RESTORE=str(backup))
    resume(site)
    site.expect_items(1, 2)

    # The variable may stay.
    site.add_soon(4)
    site.nodes[0].stop()
    site.start(site.nodes[0], RESTORE=str(backup))
    site.expect_items(1, 2, 4)


def recover(site: Site) -> None:
    site.form()
    site.expect_items(1, 2)
    survivor = site.nodes[0]
    data = str(survivor.data)

    def waits() -> bool:
        return "which has a quorum" in (site.folder / f"{survivor.host}.log").read_text()

    # A recovery beside a quorum does no harm, and can be undone.
    survivor.stop(signal.SIGKILL)
    expect("a recovery without consent", site.cluster("recover", "--force-single", data)[0], 1)
    site.change("recover", "--force-single", "--yes", data)
    site.start(survivor)
    wait_until("the recovered node waits", waits)
    survivor.stop()
    site.change("recover", "--undo", data)
    site.start(survivor)
    site.wait_until_healthy()

    for node in site.nodes:
        node.stop(signal.SIGKILL)
    site.change("recover", "--force-single", "--yes", data)
    for node in site.nodes[1:]:
        node.empty()
    for node in site.nodes:
        site.start(node)
    resume(site)
    site.add_soon(3)
    site.expect_items(1, 2, 3)


def full_disk(site: Site) -> None:
    small = site.nodes[2]
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", small.disk], check=True)
    site.form()

    def refusals() -> int:
        problems = [problem for member in site.members() for problem in member["problems"]]
        return sum(problem["kind"] == "Space" and "refuses" in problem["what"] for problem in problems)

    # Another program takes all but 12 MiB, of which the reserve would be 16.
    other = small.disk / "other"
    other.write_bytes(b"x" * (shutil.disk_usage(small.disk).free - 12 * MIB))
    wait_until("all nodes report the refusal", lambda: refusals() == 3)
    expect("an addition", site.add(site.nodes[0], 3), False)
    expect("a deletion", site.delete(site.nodes[0], 1), True)

    small.stop(signal.SIGKILL)
    site.start(small)
    site.expect_items(2)

    other.unlink()
    site.wait_until_healthy()
    site.add_soon(4)
    site.expect_items(2, 4)
    small.stop()
    subprocess.run(["umount", small.disk], check=True)


def rotate_secret(site: Site) -> None:
    site.form()
    old, new = site.secret.read_text(), secrets.token_hex()

    def reloads() -> int:
        return min((site.folder / f"{node.host}.log").read_text().count("secret reloaded") for node in site.nodes)

    for count, text in enumerate([f"{old},{new}", f"{new},{old}", new], start=1):
        site.secret.write_text(text)
        wait_until("all nodes use the file", lambda count=count: reloads() == count)
        site.add_soon(2 + count)
    site.wait_until_healthy()
    site.expect_items(1, 2, 3, 4, 5)

    # The nodes keep the secret that they have, but could not start with this file.
    broken, site.secret = site.secret, site.folder / "operator's secret"
    site.secret.write_text(new)
    broken.write_text("not a secret")
    wait_until("the status names the file", lambda: site.problems() == {"Credentials"})
    wait_until("no node is safe to stop", lambda: site.cluster("safe-to-stop", site.nodes[0].address)[0] == 1)
    broken.write_text(new)
    site.wait_until_healthy()


def safe_to_stop(site: Site) -> None:
    site.form()
    leader = site.leader()
    first, second = (node for node in site.nodes if node is not leader)

    def verdicts() -> list[bool]:
        return [site.cluster("safe-to-stop", node.address)[0] == 0 for node in (leader, first, second)]

    def cut(action: str) -> None:
        for source, target in ((first, second), (second, first)):
            subprocess.run(["ip", "rule", action, "from", source.host, "to", target.host, "priority", "1", "blackhole"], check=True)

    expect("who may stop", verdicts(), [True, True, True])

    # The very first answer must know of the cut, before any connection has timed out.
    cut("add")
    expect("who may stop while the followers are cut apart", verdicts(), [False, True, True])
    expect("the failures that the cluster survives", site.cluster("status")[1]["survives"], 0)
    wait_until("the followers report it", lambda: site.problems() == {"Quorum"})
    cut("del")
    site.wait_until_healthy()

    first.stop()
    expect("who may stop while a follower is down", verdicts(), [False, True, False])


PROCEDURES: list[Callable[[Site], None]] = [replace, restore, recover, full_disk, rotate_secret, safe_to_stop]


def main(quorate: str, scheduler: str, *names: str) -> None:
    # Local addresses are looked up before any other rule, unless that one moves down.
    subprocess.run(["ip", "rule", "add", "priority", "2", "table", "local"], check=True)
    subprocess.run(["ip", "rule", "del", "priority", "0"], check=True)

    chosen = [procedure for procedure in PROCEDURES if not names or procedure.__name__ in names]
    expect("the number of known procedures", len(chosen), len(names) or len(PROCEDURES))
    for procedure, (kind, program) in itertools.product(chosen, [(Server, quorate), (Application, scheduler)]):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            site = kind(Path(folder), quorate, program)
            try:
                procedure(site)
            except SystemExit:
                for log in sorted(site.folder.glob("*.log")):
                    print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n")
                print(json.dumps(site.cluster("status")[1], indent=1))
                raise
            finally:
                for node in site.nodes:
                    node.stop(signal.SIGKILL)
        print(f"{kind.__name__.lower()}: {procedure.__name__}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
