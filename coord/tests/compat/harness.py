"""Runs servers on loopback, for the compatibility checks and the benchmarks."""

import atexit
import http.client
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 300
# Each node has this many consecutive ports. The first is for clients, and the second for peers.
PORTS = 10
# What a node logs while it waits for the nodes of an earlier release to stop.
WAITS_FOR_STOP = "it has not opened its data"

os.environ["ETCDCTL_API"] = "3"


def wait_until(what: str, condition: Callable[[], object], pause: float = 0.05, limit: int = TIMEOUT_SECONDS) -> float:
    """Returns the seconds that it waited."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > limit:
            sys.exit(f"FAILED: timed out waiting until {what}")
        time.sleep(pause)
    return time.monotonic() - began


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        sys.exit(f"FAILED: {what}: got {actual!r:.2000}, expected {expected!r:.2000}")


def digests(folder: Path) -> dict[Path, int]:
    """Returns a checksum of each file below `folder`."""
    return {file: zlib.crc32(file.read_bytes()) for file in folder.rglob("*") if file.is_file()}


def is_free(port: int) -> bool:
    try:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(type=kind) as probe:
                probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


def free_ports(nodes: int) -> int:
    """Returns the first of the ports for this many nodes. No port is returned twice."""
    while True:
        ports = [next(UNUSED) for _ in range(nodes * PORTS)]
        if all(map(is_free, ports)):
            return ports[0]


# Below the ephemeral ports. The start depends on the process, so that checks can run at the same time.
UNUSED = iter(range(20_000 + os.getpid() % 100 * 100, 32_768))


def fetch(port: int, *request: Any, timeout: float = 60) -> Any:
    """Sends an HTTP request. Returns the JSON response, or None unless the status is 200."""
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
            connection.request(*request)
            response = connection.getresponse()
            return json.loads(response.read()) if response.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None


def ask(port: int, path: str, **request: Any) -> Any:
    """Calls etcd's JSON gateway."""
    return fetch(port, "POST", path, json.dumps(request))


class Cluster:
    """The processes of one server. They share a log, and are killed when this program exits."""

    name = ""

    def __init__(self, folder: str | Path, nodes: int, program: str = "", flags: Sequence[str] = ()) -> None:
        """In `flags`, `{port}` stands for each node's client port."""
        self.folder, self.program, self.flags = Path(folder), program, flags
        first = free_ports(nodes)
        self.ports = [first + PORTS * node for node in range(nodes)]
        self.endpoints = [f"127.0.0.1:{port}" for port in self.ports]
        self.processes: list[subprocess.Popen[bytes]] = []
        # Peers always dial 127.0.0.1. A relay can listen there if they listen elsewhere.
        self.peer_host = "127.0.0.1"
        self.prepare()

    def prepare(self) -> None:
        """Creates what the nodes need before their first start."""

    def command(self, node: int) -> list[Any]:
        raise NotImplementedError

    def answers(self, port: int) -> bool:
        """Returns whether the node serves a linearizable read."""
        return ask(port, "/v3/kv/range", key="YQ==") is not None

    def data(self, node: int) -> Path:
        return self.folder / "data" / f"node-{node + 1}"

    def run(self, command: Sequence[Any], **options: Any) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, **options)
        atexit.register(process.kill)
        return process

    def start_node(self, node: int) -> subprocess.Popen[bytes]:
        return self.run([*self.command(node), *(flag.format(port=self.ports[node]) for flag in self.flags)])

    def wait(self, node: int) -> None:
        def started() -> bool:
            if self.processes[node].poll() is not None:
                sys.exit(f"FAILED: {self.name} exited:\n{self.end_of_log()}")
            return self.answers(self.ports[node])

        wait_until(f"node {node + 1} of {self.name} answers", started, pause=0.002)

    def start(self) -> float:
        """Returns the seconds until every node answers."""
        began = time.monotonic()
        self.processes = [self.start_node(node) for node in range(len(self.ports))]
        for node in range(len(self.ports)):
            self.wait(node)
        return time.monotonic() - began

    def stop(self, how: signal.Signals = signal.SIGTERM) -> list[int]:
        """Returns the exit codes."""
        for process in self.processes:
            process.send_signal(how)
        return [process.wait() for process in self.processes]

    def end_of_log(self) -> str:
        return "\n".join((self.folder / "log").read_text(errors="replace").splitlines()[-40:])

    def status(self, node: int) -> dict[str, Any]:
        return ask(self.ports[node], "/v3/maintenance/status") or {}

    def leader(self) -> str:
        """Returns the leader's client address."""
        for node, endpoint in enumerate(self.endpoints):
            status = self.status(node)
            if status and status.get("leader") == status["header"]["member_id"]:
                return endpoint
        sys.exit(f"FAILED: {self.name} has no leader")

    def proc(self, name: str) -> list[str]:
        return [Path(f"/proc/{process.pid}/{name}").read_text() for process in self.processes]

    def rss(self) -> float:
        """Returns the mean resident memory of a node, in MiB."""
        pages = [int(statm.split()[1]) for statm in self.proc("statm")]
        return sum(pages) * os.sysconf("SC_PAGE_SIZE") / 2**20 / len(pages)

    def cpu(self) -> float:
        """Returns the CPU seconds of all nodes."""
        fields = [stat.rsplit(")", 1)[1].split() for stat in self.proc("stat")]
        return sum(int(field[11]) + int(field[12]) for field in fields) / os.sysconf("SC_CLK_TCK")

    def disk(self) -> float:
        """Returns the disk use of all nodes, in MiB."""
        return sum(path.stat().st_blocks * 512 for path in self.folder.glob("data/**/*")) / 2**20


class Quorate(Cluster):
    """Nodes in the recommended mode, with default settings."""

    name = "quorate"

    def prepare(self) -> None:
        (self.folder / "secret").touch(0o600)
        (self.folder / "secret").write_text(secrets.token_hex())

    def command(self, node: int) -> list[Any]:
        peers = [f"127.0.0.1:{port + 1}" for port in self.ports]
        command = [self.program, "serve", "--data", self.data(node), "--listen-client", f"127.0.0.1:{self.ports[node]}"]
        command += ["--advertise", peers[node], "--listen-peer", f"{self.peer_host}:{self.ports[node] + 1}"]
        return [*command, "--peers", ",".join(peers), "--secret-file", self.folder / "secret"]

    def answers(self, port: int) -> bool:
        # A call of the gateway would add to the memory of a node whose clients all use gRPC.
        return fetch(port, "GET", "/health") is not None

    def admit(self, port: int) -> None:
        """Prepares for the start of one more node."""
        self.ports.append(port)

    def snapshot(self, file: Path) -> list[Any]:
        return [self.program, "backup", "--endpoints", self.endpoints[0], file]


class Etcd(Cluster):
    name = "etcd"

    def command(self, node: int) -> list[Any]:
        port = self.ports[node]
        members = [f"n{other}=http://127.0.0.1:{first + 1}" for other, first in enumerate(self.ports)]
        settings = {
            "name": f"n{node}",
            "data-dir": self.data(node),
            "listen-client-urls": f"http://127.0.0.1:{port}",
            "advertise-client-urls": f"http://127.0.0.1:{port}",
            "listen-peer-urls": f"http://{self.peer_host}:{port + 1}",
            "initial-advertise-peer-urls": f"http://127.0.0.1:{port + 1}",
            "initial-cluster": ",".join(members),
            "initial-cluster-state": "new" if node < len(self.endpoints) else "existing",
        }
        return [self.program, *(f"--{name}={value}" for name, value in settings.items())]

    def admit(self, port: int) -> None:
        """Prepares for the start of one more node."""
        command = ["etcdctl", "--endpoints", ",".join(self.endpoints), "member", "add", f"n{len(self.ports)}"]
        subprocess.run([*command, f"--peer-urls=http://127.0.0.1:{port + 1}"], check=True, stdout=subprocess.DEVNULL)
        self.ports.append(port)

    def snapshot(self, file: Path) -> list[Any]:
        return ["etcdctl", "--endpoints", self.endpoints[0], "snapshot", "save", file]


C = TypeVar("C", bound=Cluster)


@contextmanager
def running(kind: type[C], program: str, nodes: int, *flags: str) -> Iterator[C]:
    """Runs a new cluster, and prints the end of its log if the block fails."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = kind(folder, nodes, program, flags)
        try:
            cluster.start()
            yield cluster
        except BaseException:
            print(f"--- end of the log of {program}", cluster.end_of_log(), sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.stop(signal.SIGKILL)
