"""The test suites that must detect mutants."""

import dataclasses
import functools
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from typing import Protocol

from mutant import ROOT, Mutant
from schemata import VARIABLE, Build

# The number of seeds that must pass with no mutant selected, for each set of flags.
CONTROL_SEEDS = 3


class Judge(Protocol):
    def judges(self, mutant: Mutant) -> bool:
        """Returns whether this suite must detect the mutant."""

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        """Returns the cargo command that builds the suite."""

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        """Runs the part of the suite that must detect the mutant, and returns what failed."""


def environment(build: Build) -> dict[str, str]:
    return os.environ | {VARIABLE: str(build.selected)}


def execute(build: Build, target: str, arguments: Sequence[str], seconds: int) -> subprocess.CompletedProcess[str]:
    command = [str(build.folder / "deps" / target), *arguments]
    env = environment(build)
    # The store's tests find their fixtures by relative paths.
    cwd = ROOT / "storage-redb"
    return subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=seconds, check=False)


@functools.cache
def failed_test(build: Build, target: str, arguments: tuple[str, ...], seconds: int) -> str | None:
    """Runs a test binary, and returns the name of a test that failed."""
    try:
        done = execute(build, target, arguments, seconds)
    except subprocess.TimeoutExpired:
        return f"{arguments[-1]} hangs"
    if "running 0 tests" in done.stdout:
        raise SystemExit(f"no test of {target} matches {arguments[-1]}")
    if done.returncode == 0:
        return None
    failed = re.search(r"^test (\S+) \.\.\. FAILED$", done.stdout, re.MULTILINE)
    return failed[1] if failed else f"{arguments[-1]} aborts"


class Paper:
    """The tests in `core/tests/paper`. Each names a mutant, and must fail with it."""

    def __init__(self) -> None:
        self.mutants: dict[str, str] = {}
        pattern = r"(?:/// Mutation: (\S+)\s+)?#\[test\]\s+fn (\w+)"
        for path in sorted((ROOT / "core/tests/paper").glob("*.rs")):
            for mutant, test in re.findall(pattern, path.read_text()):
                self.mutants[f"{path.stem}::{test}"] = f"core/{mutant}"

    def judges(self, mutant: Mutant) -> bool:
        return str(mutant) in self.mutants.values()

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        return ["test", "--no-run", "-p", "quorate-core", "--test", "paper"]

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        tests = [test for test, named in self.mutants.items() if named == str(mutant)]
        results = [failed_test(build, "paper", ("--exact", test), seconds=10) for test in tests]
        if build.selected and None in results:
            return None
        return ", ".join(filter(None, results)) or None


class Store:
    """The tests of `storage-redb`. One of those that the mutant's `tests` lists must fail."""

    def judges(self, mutant: Mutant) -> bool:
        return "tests" in mutant.header

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        return ["test", "--no-run", "-p", "quorate-storage-redb", "--lib", "--test", "it"]

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        # The ignored tests are slow, and few mutants need them.
        for flags in ((), ("--include-ignored",)):
            for name in mutant.words("tests"):
                target, module = ("quorate_storage_redb", "::") if name == "lib" else ("it", f"{name}::")
                if failed := failed_test(build, target, (*flags, module), seconds=240):
                    return failed
        return None


class Embed:
    """The tests of the `quorate` crate. One whose name contains the mutant's `test` must fail."""

    def judges(self, mutant: Mutant) -> bool:
        return "test" in mutant.header

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        # Without a list of targets, cargo also builds the examples, which these modules run.
        needs_examples = any(mutant.header["test"].startswith(("admin::", "scheduler::")) for mutant in mutants)
        targets = [] if needs_examples else ["--lib", "--test", "embed"]
        return ["test", "--no-run", "-p", "quorate", *targets]

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        test = mutant.header["test"]
        return failed_test(build, "quorate" if "tests::" in test else "embed", (test,), seconds=240)


@functools.cache
def violation(build: Build, flags: tuple[str, ...], seeds: int) -> str | None:
    """Runs the simulator, and returns the first violation."""
    arguments = ["run", "--seeds", f"0..{seeds}", "--jobs", "1", "--json", "--no-schedule", *flags]
    done = execute(build, "quorate-sim", arguments, seconds=1800)
    if done.returncode not in (0, 1):
        raise SystemExit(f"`quorate-sim {' '.join(arguments)}` failed:\n{done.stderr}")
    found = json.loads(done.stdout)["violation"]
    if found is None or found["invariant"] == "coverage":
        return None
    return f"{found['invariant']} at seed {found['seed']}"


@dataclasses.dataclass
class Simulator:
    """The simulator's invariants, or with `spec` only the TLA+ specification."""

    spec: bool
    seeds: int | None

    def judges(self, mutant: Mutant) -> bool:
        return "spec" in mutant.words("catchers") if self.spec else "catchers" in mutant.header

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        used = {mutant.header.get(key) for mutant in mutants for key in ("stack", "workload")}
        needs = {"real": {"real"}, "coord": {"coord", "leases", "messaging"}, "server": {"server"}}
        # Every other workload that a mutant names runs nodes of the `quorate` crate.
        named = {mutant.header["workload"] for mutant in mutants if "workload" in mutant.header}
        needs["workloads"] = named - needs["coord"]
        features = ",".join(feature for feature, values in needs.items() if used & values)
        return ["build", "--release", "-p", "quorate-sim", "--no-default-features", "--features", features]

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        header = {"profile": "everything"} | mutant.header
        flags = [f"--{key}={header[key]}" for key in ("profile", "workload", "stack") if key in header]
        if self.spec:
            flags.append("--spec")
        seeds = self.seeds or int(header.get("seeds", 500 if header.get("stack") == "real" else 1000))
        return violation(build, tuple(flags), seeds if build.selected else CONTROL_SEEDS)


class Fuzz:
    """An input that the `cluster` fuzz target found with the mutant. It must still cause a violation."""

    def judges(self, mutant: Mutant) -> bool:
        return "input" in mutant.header

    def cargo(self, mutants: Sequence[Mutant]) -> list[str]:
        return ["build", "--release", "-p", "quorate-sim", "--no-default-features"]

    def failure(self, build: Build, mutant: Mutant) -> str | None:
        path = ROOT / "fuzz/corpus/cluster" / mutant.header["input"]
        with tempfile.TemporaryDirectory() as folder:
            arguments = ["draw", str(path), "--out", f"{folder}/schedule.jsonl"]
            done = execute(build, "quorate-sim", arguments, seconds=60)
        if done.returncode not in (0, 1):
            raise SystemExit(f"`quorate-sim draw {path}` failed:\n{done.stderr}")

        found = re.search("^VIOLATION: (.*)", done.stdout, re.MULTILINE)
        return found[1] if found else None
