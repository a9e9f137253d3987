"""Runs the rows of the server benchmarks: clusters, loads, rounds and the table."""

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from harness import ROOT, C, Cluster

Figures = dict[str, float]
Result = dict[str, Any]
Row = Callable[["Bench"], None]

# A second loopback address, on which the ports of a node are free too.
SECOND = "127.0.0.2"


class Bench:
    """The options of a run, and the clusters that consecutive rows share."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.clusters: list[Cluster] = []
        self.helpers: list[subprocess.Popen[bytes]] = []
        self.setup = ""
        self.state: dict[str, int] = {}

    def scaled(self, size: int) -> int:
        return max(1, round(size * self.args.scale))

    def reuse(self, setup: str) -> bool:
        """Returns whether the running clusters belong to `setup`, and removes them if not."""
        if setup == self.setup:
            return True
        self.close()
        self.setup = setup
        return False

    def create(self, kind: type[C], nodes: int, program: str = "", flags: str = "", name: str = "") -> C:
        """Adds a cluster without starting it."""
        cluster = kind(tempfile.mkdtemp(dir=self.args.folder), nodes, program, flags.split())
        cluster.name = name or cluster.name
        self.clusters.append(cluster)
        return cluster

    def start(self, kind: type[C], nodes: int, program: str = "", flags: str = "", name: str = "") -> C:
        cluster = self.create(kind, nodes, program, flags, name)
        cluster.start()
        return cluster

    def close(self) -> None:
        for cluster in self.clusters:
            cluster.stop(signal.SIGKILL)
            shutil.rmtree(cluster.folder, ignore_errors=True)
        for helper in self.helpers:
            helper.kill()
            helper.wait()
        self.clusters, self.helpers, self.setup, self.state = [], [], "", {}

    def settle(self, limit: float = 20) -> None:
        """Waits until no cluster uses more than a fifth of a core, so that none pays for another's background work."""
        deadline = time.monotonic() + limit
        while time.monotonic() < deadline:
            before = [cluster.cpu() for cluster in self.clusters]
            time.sleep(0.25)
            if all(cluster.cpu() - cpu <= 0.05 for cluster, cpu in zip(self.clusters, before)):
                return

    @contextlib.contextmanager
    def beside(self, cluster: Cluster, op: str, may_fail: bool = False, **spec: Any) -> Iterator[Result]:
        """Runs a load during the block. The yielded dictionary holds its result afterwards."""
        command = [self.args.clients, json.dumps({"op": op, "endpoints": cluster.endpoints, **spec})]
        result: Result = {}
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdin and process.stdout
            try:
                if process.stdout.readline() != "ready\n":
                    raise RuntimeError(f"{op} could not connect to {cluster.name}")
                cpu = cluster.cpu()
                yield result
                process.stdin.close()
                result |= json.loads(process.stdout.read())
                result["cpu"] = cluster.cpu() - cpu
            finally:
                process.kill()
        if result["failed"]:
            message = f"{cluster.name}, {op}: {result['failed']} failed: {result['error']}"
            if not may_fail:
                raise RuntimeError(message)
            print(message, file=sys.stderr)

    def load(self, cluster: Cluster, op: str, **spec: Any) -> Result:
        """Runs a load for `total` steps, or else for one round."""
        with self.beside(cluster, op, **{"seconds": self.args.seconds, **spec}) as result:
            pass
        if not result["done"]:
            raise RuntimeError(f"{cluster.name}, {op}: no request completed")
        return result

    def throughput(self, cluster: Cluster, op: str, **spec: Any) -> Figures:
        result = self.load(cluster, op, **spec)
        return {
            "per second": result["done"] / result["seconds"],
            "p50 (ms)": result["p50"],
            "p99 (ms)": result["p99"],
            "server CPU each (µs)": result["cpu"] * 1e6 / result["done"],
        }

    def compare(self, title: str, measure: Callable[[Cluster], Figures], targets: dict[str, str], rounds: int = 0) -> list[Figures]:
        """Measures the clusters in alternating order, then prints and returns the medians."""
        runs: dict[Cluster, list[Figures]] = {cluster: [] for cluster in self.clusters}
        for n in range(rounds or self.args.rounds):
            for cluster in self.clusters[:: -1 if n % 2 else 1]:
                self.settle()
                runs[cluster].append(measure(cluster))
                rounded = {name: round(value, 3) for name, value in runs[cluster][-1].items()}
                print(f"  {title}, {cluster.name}: {rounded}", file=sys.stderr)
        medians = [{name: statistics.median(run[name] for run in all_) for name in all_[0]} for all_ in runs.values()]
        for name in medians[0]:
            values = ", ".join(f"{cluster.name} {show(figures[name])}" for cluster, figures in zip(runs, medians))
            ratios = [ours[name] / theirs[name] for ours, theirs in zip(*runs.values()) if theirs[name]] if len(runs) == 2 else []
            ratio = f"{statistics.median(ratios):.3g}" if ratios else ""
            if len(ratios) > 1:
                ratio += f" ({min(ratios):.3g}–{max(ratios):.3g})"
            report(f"{title}: {name}", values, ratio, targets.get(name, ""))
        return medians


def show(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def report(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def time_out(*_: object) -> None:
    # Not TimeoutError: that is an OSError, which `harness.fetch` swallows.
    raise RuntimeError("the row exceeded --timeout")


def build(args: argparse.Namespace, clients: bool) -> None:
    """Builds the programs that the caller did not name."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
    if not args.quorate:
        subprocess.run(["cargo", "build", "--quiet", "--release", "--bin", "quorate"], cwd=ROOT, check=True)
        args.quorate = str(target / "release" / "quorate")
    if clients and not args.clients:
        command = ["cargo", "build", "--quiet", "--release", "--locked", "--target-dir", str(target / "clients")]
        subprocess.run(command, cwd=ROOT / "benches" / "clients", check=True)
        args.clients = str(target / "clients" / "release" / "clients")


def main(parser: argparse.ArgumentParser, rows: Sequence[Row], optional: Sequence[Row] = (), clients: bool = True) -> None:
    """Runs the selected rows in their given order, and exits with 1 if any failed. `clients` builds the load generator."""
    named = {row.__name__.replace("_", "-"): row for row in (*rows, *optional)}
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = "rows:\n" + "\n".join(f"  {name:16}{(row.__doc__ or '').splitlines()[0]}" for name, row in named.items())
    parser.add_argument("rows", nargs="*", metavar="ROW", help="rows to run (default: all)")
    parser.add_argument("--quorate", help="the binary to measure (default: a release build)")
    parser.add_argument("--clients", help="the load generator (default: a build of benches/clients, which needs protoc)")
    parser.add_argument("--scale", type=float, default=1, help="factor for the amounts of data")
    parser.add_argument("--seconds", type=float, default=5, help="length of a round")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of each repeatable load")
    parser.add_argument("--timeout", type=int, default=1200, help="seconds after which a row fails")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(named):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}; see --help")
    build(args, clients)
    signal.signal(signal.SIGALRM, time_out)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print("| Figure | Values | Ratio (range of rounds) | Target |\n| --- | --- | --- | --- |", flush=True)
    bench, failed = Bench(args), []
    with tempfile.TemporaryDirectory() as args.folder, contextlib.closing(bench):
        for name in (name for name, row in named.items() if (name in args.rows if args.rows else row in rows)):
            began = time.monotonic()
            try:
                signal.alarm(args.timeout)
                named[name](bench)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - the remaining rows must still run
                signal.alarm(0)
                failed.append(name)
                report(name, f"FAILED: {error!r}", "", "")
                bench.close()
            signal.alarm(0)
            print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
    sys.exit(f"failed rows: {', '.join(failed)}" if failed else 0)
