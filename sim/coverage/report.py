#!/usr/bin/env python3
"""Summarizes an lcov file by crate. Fails if `unreached.toml` has no reason for a function that never ran."""

import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
CRATES = ["runtime-tokio", "storage-redb", "quorate", "coord/machine"]

# How often each line ran.
Counts = dict[int, int]


class Line(NamedTuple):
    function: str
    is_signature: bool
    has_run: bool


def read(lcov: Path) -> dict[Path, Counts]:
    files: dict[Path, Counts] = {}
    for record in lcov.read_text().split("SF:")[1:]:
        counts = re.findall(r"^DA:(\d+),(\d+)", record, re.MULTILINE)
        files[Path(record.partition("\n")[0]).resolve()] = {int(line): int(count) for line, count in counts}
    return files


def lines(path: Path, counts: Counts) -> Iterator[Line]:
    function = ""
    for number, text in enumerate(path.read_text().splitlines(), 1):
        signature = re.search(r"\bfn (\w+)", text)
        function = signature[1] if signature else function
        if number in counts:
            yield Line(function, signature is not None, counts[number] > 0)


def percent(has_run: list[bool]) -> str:
    return f"{100 * sum(has_run) / len(has_run):.1f}% of {len(has_run):,}"


def main() -> None:
    files = read(Path(sys.argv[1]))
    reasons = tomllib.loads((HERE / "unreached.toml").read_text()).values()
    unexplained = set()
    print("| Crate | All lines | Without those that need a real system |\n| --- | ---: | ---: |")
    for crate in CRATES:
        source = HERE.parent.parent / crate / "src"
        explained = {item for reason in reasons for item in reason.get(crate, [])}
        real = {item for reason in reasons if reason.get("needs-real-system") for item in reason.get(crate, [])}
        everything, simulated = [], []
        for path in filter(lambda path: path.is_relative_to(source), files):
            name = str(path.relative_to(source))
            for line in lines(path, files[path]):
                keys = {name, line.function, f"{name}:{line.function}"}
                everything.append(line.has_run)
                if not keys & real:
                    simulated.append(line.has_run)
                if line.is_signature and not line.has_run and not keys & explained:
                    unexplained.add(f"{crate}: {name}:{line.function}")
        print(f"| `{crate}` | {percent(everything)} | {percent(simulated)} |")
    if unexplained:
        sys.exit("\n".join(["these functions never ran, and unreached.toml gives no reason:", *sorted(unexplained)]))


if __name__ == "__main__":
    main()
