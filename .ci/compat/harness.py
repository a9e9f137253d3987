"""Helpers for checks that run real servers."""

import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from servers import Cluster

TIMEOUT_SECONDS = 300

C = TypeVar("C", bound=Cluster)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: timed out waiting until {what}")
        time.sleep(0.05)


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        sys.exit(f"FAILED: {what}: got {actual!r:.2000}, expected {expected!r:.2000}")


@contextmanager
def running(kind: type[C], program: str, nodes: int) -> Iterator[C]:
    """Runs a new cluster on loopback, and prints the end of its log if the block fails."""
    kind.program = program
    with tempfile.TemporaryDirectory() as folder:
        cluster = kind(folder, nodes)
        try:
            cluster.start()
            yield cluster
        except BaseException:
            log = (cluster.folder / "log").read_text(errors="replace").splitlines()
            print(f"--- end of the log of {program}", *log[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.stop(signal.SIGKILL)
