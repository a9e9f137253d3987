"""Stands in for a container engine. Use it under `isolated` from .ci/lib.sh, because it changes the network."""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, expect, wait_until

SUBNET = "10.77.0"
# The address of the test itself.
OWN_ADDRESS = f"{SUBNET}.1"


def output(*command: str | Path, **options: Any) -> str:
    """Runs a command that must succeed, and returns its stdout."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False, **options
    )
    if done.returncode:
        sys.exit(f"FAILED: {' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout


def locate(program: str) -> Path:
    return Path(shutil.which(program) or sys.exit(f"FAILED: cannot find {program}")).resolve()


def http_status(host: str, port: int, path: str, name: str | None = None) -> int | None:
    """Returns None if nothing answers. `name` replaces the address in the Host header."""
    try:
        with closing(http.client.HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", path, headers={"Host": name} if name else {})
            return connection.getresponse().status
    except OSError:
        return None


def probe(container: Any, kind: str, address: str) -> int | None:
    """Sends the HTTP probe of a Kubernetes container, such as `livenessProbe`, and returns the status."""
    get = container[kind]["httpGet"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    return http_status(get.get("host", address), ports.get(get["port"], get["port"]), get["path"])


@dataclass
class Spec:
    """What a process runs and sees. Its file system is read-only except for `volumes`."""

    hostname: str
    command: list[str]
    user: int = 0
    environment: dict[str, str] = field(default_factory=dict)
    # Both map a path in the sandbox to one outside.
    files: dict[str, Path] = field(default_factory=dict)
    volumes: dict[str, Path] = field(default_factory=dict)


@dataclass
class Host:
    """A network namespace."""

    address: str
    # The prefix of a command that runs in it.
    enter: list[str]


class Process:
    """A command that runs as PID 1 of a sandbox, without capabilities."""

    def __init__(self, spec: Spec, host: Host, log: Path) -> None:
        self.spec, self.host, self.log = spec, host, log
        with log.open("ab") as file:
            self.sandbox = subprocess.Popen(
                self.wrap(spec.command), stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self.stopped = False

    def wrap(self, command: list[str]) -> list[str]:
        spec = self.spec
        options = ["--unshare-user", "--uid", str(spec.user), "--gid", str(spec.user), "--cap-drop", "ALL"]
        options += ["--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", spec.hostname]
        options += ["--proc", "/proc", "--dev", "/dev", "--chdir", "/", "--clearenv"]
        for name, value in {"PATH": "/usr/local/bin:/usr/bin", **spec.environment}.items():
            options += ["--setenv", name, value]
        for libraries in ("/lib", "/lib64", "/usr/lib", "/usr/lib64"):
            options += ["--ro-bind-try", libraries, libraries]
        for option, mounts in (("--ro-bind", spec.files), ("--bind", spec.volumes)):
            for inside, outside in mounts.items():
                options += [option, str(outside), inside]
        return [*self.host.enter, "bwrap", *options, "--remount-ro", "/", "--", *command]

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs another command with the same network, files and environment."""
        return subprocess.run(
            self.wrap(list(command)), capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )

    def wait(self) -> int:
        self.stopped = True
        return self.sandbox.wait(TIMEOUT_SECONDS)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        pid = self.sandbox.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), how)
        return self.wait()


class Network:
    """Hosts on a bridge, their hosts file and their processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[Process] = []
        self.holders: list[subprocess.Popen[bytes]] = []
        self.names: dict[str, str] = {}
        self.etc = {f"/etc/{name}": folder / name for name in ("hosts", "nsswitch.conf")}
        self.etc["/etc/nsswitch.conf"].write_text("hosts: files\n")
        self.publish("localhost", "127.0.0.1")
        self.own_host = Host(OWN_ADDRESS, [])

    def directory(self, name: str) -> Path:
        path = self.folder / name
        path.mkdir(mode=0o700, exist_ok=True)
        return path

    def publish(self, name: str, address: str) -> None:
        self.names[name] = address
        self.etc["/etc/hosts"].write_text("".join(f"{ip} {name}\n" for name, ip in self.names.items()))

    def add_host(self) -> Host:
        holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
        )
        self.holders.append(holder)
        expect("the start of a network namespace", holder.stdout and holder.stdout.readline(), b"\n")
        host = Host(f"{SUBNET}.{len(self.holders) + 1}", ["nsenter", f"--net=/proc/{holder.pid}/ns/net"])
        link = f"veth{holder.pid}"
        ip(
            [],
            f"link add {link} type veth peer name eth0 netns {holder.pid}",
            f"link set {link} master br0 up",
        )
        ip(host.enter, "link set lo up", f"address add {host.address}/24 dev eth0", "link set eth0 up")
        return host

    def start(self, spec: Spec, host: Host) -> Process:
        spec.files.update(self.etc)
        self.processes.append(Process(spec, host, self.folder / f"{len(self.processes)}-{spec.hostname}.log"))
        return self.processes[-1]

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        """Fails early if a process exits by itself."""

        def check() -> bool:
            for process in self.processes:
                if not process.stopped:
                    expect(f"exit status of {process.log.stem}", process.sandbox.poll(), None)
            return condition()

        wait_until(what, check)


def ip(enter: list[str], *commands: str) -> None:
    output(*enter, "ip", "-batch", "-", input="\n".join(commands))


def interfaces() -> list[str]:
    return [link["ifname"] for link in json.loads(output("ip", "-json", "link", "show", "up"))]


@contextmanager
def network() -> Iterator[Network]:
    """Prints the end of each process's log if the block fails."""
    # The kernel removes the interfaces of an earlier network's hosts some time after they have ended.
    wait_until("the isolated network has only loopback", lambda: interfaces() == ["lo"])
    ip([], "link add br0 type bridge", f"address add {OWN_ADDRESS}/24 dev br0", "link set br0 up")
    with tempfile.TemporaryDirectory() as folder:
        net = Network(Path(folder))
        try:
            yield net
        except BaseException:
            for process in net.processes:
                lines = process.log.read_text(errors="replace").splitlines()
                print(f"--- end of {process.log.name}", *lines[-15:], sep="\n", file=sys.stderr)
            raise
        finally:
            for process in net.processes:
                if process.sandbox.poll() is None:
                    process.stop(signal.SIGKILL)
            for holder in net.holders:
                holder.kill()
                holder.wait()
            ip([], "link delete br0")
