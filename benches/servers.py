"""Clusters to be measured: quorate's and etcd's, on loopback, as they come. Both write every change to disk before they answer.

quorate's nodes are configured by `quorate dev`, which gives each its share of the cores (`threads`); etcd does no more with `GOMAXPROCS`: see decision 31."""

import argparse
import atexit
import http.client
import json
import os
import pathlib
import platform
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
TICKS = os.sysconf("SC_CLK_TCK")


def free_ports(nodes):
    """The first of the nodes' ports, which are ten apart; for each, two more behind it are free: for peers, by TCP and UDP, and metrics."""
    for base in range(21000 + os.getpid() * 7 % 500 * 10, 32000, 10 * nodes):
        try:
            for port in (base + 10 * node + more for node in range(nodes) for more in range(3)):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as one:
                        one.bind(("127.0.0.1", port))
            return base
        except OSError:
            pass
    sys.exit("no free ports")


class Cluster:
    """Some nodes, whoever made them."""

    name = ""
    program: str | None = None

    def __init__(self, folder, nodes):
        self.folder = pathlib.Path(folder)
        base = free_ports(nodes)
        self.ports = [base + 10 * node for node in range(nodes)]
        self.endpoints = [f"127.0.0.1:{port}" for port in self.ports]
        self.processes = []
        self.prepare()

    def prepare(self):
        pass

    def start(self):
        """Seconds until each has answered a linearizable read."""
        began = time.monotonic()
        self.processes = [self.run(self.command(node)) for node in range(len(self.ports))]
        for node in range(len(self.ports)):
            self.wait(node)
        return time.monotonic() - began

    def run(self, command):
        with open(self.folder / "log", "ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        # Whatever goes wrong here, none stays behind.
        atexit.register(process.kill)
        return process

    def wait(self, node):
        """Until it has answered a linearizable read."""
        began = time.monotonic()
        while not self.answers(self.ports[node]):
            if self.processes[node].poll() is not None or time.monotonic() - began > 600:
                sys.exit(f"{self.name} does not start:\n{(self.folder / 'log').read_text()[-2000:]}")
            time.sleep(0.002)

    def answers(self, port):
        """Does it answer a linearizable read?"""
        return ask(port, "/v3/kv/range", key="YQ==") is not None

    def leader(self):
        """Where clients reach the node that leads."""
        for port, endpoint in zip(self.ports, self.endpoints):
            status = ask(port, "/v3/maintenance/status") or {}
            if status.get("leader") == status.get("header", {}).get("member_id", ""):
                return endpoint
        sys.exit(f"{self.name} has no leader")

    def stop(self, how=signal.SIGTERM):
        for process in self.processes:
            process.send_signal(how)
        for process in self.processes:
            process.wait()

    def rss(self):
        """Resident memory of a node, in MiB: the mean."""
        pages = [int(pathlib.Path(f"/proc/{process.pid}/statm").read_text().split()[1]) for process in self.processes]
        return sum(pages) * os.sysconf("SC_PAGE_SIZE") / 2**20 / len(pages)

    def cpu(self):
        """Seconds of processor time that all nodes have used."""
        stats = [pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split() for process in self.processes]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / TICKS

    def disk(self):
        """MiB on disk, of all nodes."""
        files = [path for path in self.folder.rglob("*") if path.is_file() and path.name != "log"]
        return sum(path.stat().st_blocks * 512 for path in files) / 2**20


def ask(port, path, **request):
    """What the node's JSON gateway answers; nothing if it can't be reached, or refuses."""
    return fetch(port, "POST", path, json.dumps(request))


def fetch(port, *request):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request(*request)
        answer = connection.getresponse()
        return json.loads(answer.read()) if answer.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


class Quorate(Cluster):
    name = "quorate"

    def prepare(self):
        """`dev` writes the certificates and the configurations."""
        command = [self.program, "dev", "--nodes", str(len(self.ports)), "--data", self.folder / "data", "--base-port", str(self.ports[0])]
        with open(self.folder / "log", "wb") as log:
            dev = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        try:
            while not all(self.answers(port) for port in self.ports):
                if dev.poll() is not None:
                    sys.exit(f"{self.name} does not start:\n{(self.folder / 'log').read_text()[-2000:]}")
                time.sleep(0.05)
        finally:
            dev.terminate()
            dev.wait()

    def answers(self, port):
        """The same by its page: the gateway takes memory, which a node whose clients have gRPC does without. etcd's is always there, and its page waits a second
        when there is no leader yet."""
        return fetch(port, "GET", "/health") is not None

    def command(self, node):
        return [self.program, "serve", "--config", self.folder / "data" / f"node-{node + 1}" / "node.toml"]

    def add(self, port):
        """Adds a node at this port, and returns the command that it begins with."""
        data, peer = self.folder / "data", f"127.0.0.1:{port + 1}"
        quorate = [self.program, "member", "add", f"quic://{peer}", "--json", "--endpoints", ",".join(self.endpoints)]
        id = str(json.loads(subprocess.check_output(quorate))["member"]["id"])
        issue = ["ca", "issue", data / "ca", "--id", id, "--like", data / "node-1" / "node.toml", "--peer", peer,
                 "--client", f"http://127.0.0.1:{port}", data / f"node-{id}"]
        subprocess.run([self.program, *issue], check=True, stdout=subprocess.DEVNULL)
        self.ports.append(port)
        return [self.program, "serve", "--config", data / f"node-{id}" / "node.toml", "--join"]

    def snapshot(self, file):
        return [self.program, "backup", "--endpoints", self.endpoints[0], file]

    @classmethod
    def version(cls):
        return subprocess.check_output([cls.program, "--version"], text=True).strip()


class Baseline(Quorate):
    """A second quorate binary, measured in place of etcd."""

    name = "baseline"
    program = None


def rival() -> type[Cluster]:
    return Baseline if Baseline.program else Etcd


class Etcd(Cluster):
    name = "etcd"
    program = "etcd"

    def add(self, port):
        """Adds a node at this port, and returns the command that it begins with."""
        command = ["etcdctl", "--endpoints", ",".join(self.endpoints), "member", "add", f"n{len(self.ports)}"]
        subprocess.run([*command, f"--peer-urls=http://127.0.0.1:{port + 1}"], check=True, stdout=subprocess.DEVNULL)
        self.ports.append(port)
        return [*self.command(len(self.ports) - 1), "--initial-cluster-state", "existing"]

    def command(self, node):
        peers = [f"http://127.0.0.1:{port + 1}" for port in self.ports]
        url = f"http://127.0.0.1:{self.ports[node]}"
        return [self.program, "--name", f"n{node}", "--data-dir", self.folder / "data" / f"n{node}", "--listen-client-urls", url,
                "--advertise-client-urls", url, "--listen-peer-urls", peers[node], "--initial-advertise-peer-urls", peers[node],
                "--initial-cluster", ",".join(f"n{n}={peer}" for n, peer in enumerate(peers))]

    def snapshot(self, file):
        return ["etcdctl", "--endpoints", self.endpoints[0], "snapshot", "save", file]

    @classmethod
    def version(cls):
        return subprocess.check_output([cls.program, "--version"], text=True).splitlines()[0]


def bench(cluster, *args, endpoints=None):
    """What `quorate bench` says, which loads both: all nodes, or some."""
    endpoints = ",".join(endpoints or cluster.endpoints)
    command = [Quorate.program, "bench", *map(str, args), "--endpoints", endpoints, "--json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, text=True).stdout)


def arguments(description, runs):
    """A parser with what all comparisons can be told."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=runs, help="medians of so many of each, taken in turns")
    parser.add_argument("--quorate", help="the program, if it is built")
    parser.add_argument("--etcd", default="etcd", help="another one than that of the system")
    parser.add_argument("--save", help="a file for all figures, from which `plot` draws")
    return parser


def find_programs(args):
    """Builds quorate in release, unless it is named."""
    Baseline.program = getattr(args, "baseline", None)
    for program in () if Baseline.program else (args.etcd, "etcdctl"):
        if not shutil.which(program):
            sys.exit(f"{program} is not there (Debian: etcd-server, etcd-client)")
    os.environ["ETCDCTL_API"] = "3"
    Etcd.program = args.etcd
    Quorate.program = args.quorate or str(pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release" / "quorate")
    if not args.quorate:
        subprocess.run(["cargo", "build", "--quiet", "--release", "--bin", "quorate"], cwd=ROOT, check=True)


def compare(measure, args):
    """Runs both in turns, and prints a table. `measure` is given a kind of cluster, a folder and the arguments, and returns its figures by name."""
    find_programs(args)
    runs = {kind.name: [] for kind in (Quorate, rival())}
    for n in range(args.runs):
        for kind in (Quorate, rival()):
            with tempfile.TemporaryDirectory() as folder:
                runs[kind.name].append(measure(kind, pathlib.Path(folder), args))
            print(f"run {n + 1} of {args.runs}, {kind.name}: {json.dumps(runs[kind.name][-1])}", file=sys.stderr)
    said = f"{circumstances()}, medians of {args.runs}"
    if args.save:
        pathlib.Path(args.save).write_text(json.dumps({"circumstances": said, "runs": runs}))
    print(f"{said}\n\n| | quorate | {rival().name} | ratio | in single runs |\n| --- | ---: | ---: | ---: | ---: |")
    for name in runs["quorate"][0]:
        ours, theirs = ([run[name] for run in runs[kind]] for kind in runs)
        ratios = sorted(our / their for our, their in zip(ours, theirs))
        ours, theirs = statistics.median(ours), statistics.median(theirs)
        print(f"| {name} | {show(ours)} | {show(theirs)} | {ours / theirs:.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f} |")


def circumstances():
    """What was measured, on what, and how to do it again."""
    info = pathlib.Path("/proc/cpuinfo").read_text()
    cpu = next((line.split(":", 1)[1].strip() for line in info.splitlines() if line.startswith("model name")), platform.machine())
    # Where the figures were saved is nobody else's concern.
    told = [arg for before, arg in zip(sys.argv, sys.argv[1:]) if "--save" not in (before, arg) and not arg.startswith("--save=")]
    command = " ".join([f"benches/{pathlib.Path(sys.argv[0]).name}", *told])
    return f"{Quorate.version()}; {rival().version()}; {os.cpu_count()} cores of {cpu}, Linux {platform.release()}; `{command}`"


def show(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
