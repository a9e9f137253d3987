"""Sends the same random requests to etcd and quorate, and compares the responses.

Usage: .ci/differential [SEED...]

The reference is etcd 3.5.30. Each comment that starts with "Rule:", here and in random_requests.py, is a
difference listed in docs/etcd-compatibility.md. "etcd 3.4:" marks behavior that etcd itself has changed.
"""

import subprocess
import sys
import time
from collections import deque
from contextlib import closing
from itertools import zip_longest
from typing import Any

from etcd_api import pb
from harness import Etcd, Quorate, running
from random_requests import Requests, may_delete_and_put
from recorded_server import FENCE_KEY, NO_WATCH, Failure, Server, show

STEPS = 2000
MAX_WATCHES = 6


def compare(what: str, theirs: Any, ours: Any) -> None:
    if theirs != ours:
        raise Failure(f"{what} differs\n  etcd:    {show(theirs)}\n  quorate: {show(ours)}")


class Run:
    def __init__(self, seed: int, etcd: Server, quorate: Server, etcd_3_4: bool) -> None:
        self.requests = Requests(seed)
        self.etcd, self.quorate, self.both = etcd, quorate, (etcd, quorate)
        self.etcd_3_4 = etcd_3_4
        self.history: deque[Any] = deque(maxlen=10)
        self.watches: dict[int, Any] = {}
        # The latest request that created each watch ID, for error messages.
        self.created_by: dict[int, Any] = {}
        self.rewrites: set[int] = set()
        self.catching_up = False
        self.started = time.monotonic()
        self.events = 0

    def step(self) -> None:
        weights = {
            self.range: 20,
            self.put: 22,
            self.delete_range: 4,
            self.txn: 30,
            self.compact: 1.5,
            self.grant: 4,
            self.revoke: 1,
            self.keep_alive: 1.5,
            self.time_to_live: 2.5,
            self.list_leases: 0.5,
            self.watch: 4,
            self.cancel: 2,
            self.progress: 1,
        }
        [action] = self.requests.random.choices(list(weights), list(weights.values()))
        action()

    def call(self, method: str, request: Any) -> tuple[Any, Any]:
        self.history.append(request)
        theirs, ours = (server.call(method, request) for server in self.both)
        if not isinstance(theirs, str):
            self.requests.revision = theirs.header.revision
        return theirs, ours

    def check(self, method: str, request: Any) -> Any:
        theirs, ours = self.call(method, request)
        compare("the response", theirs, ours)
        return theirs

    def range(self) -> None:
        self.check("Range", self.requests.range())

    def put(self) -> None:
        self.check("Put", self.requests.put())

    def delete_range(self) -> None:
        self.check("DeleteRange", self.requests.delete_range())

    def txn(self) -> None:
        request, before = self.requests.txn(), self.requests.revision
        self.check("Txn", request)
        if may_delete_and_put(request):
            self.rewrites.add(before + 1)

    def compact(self) -> None:
        request = self.requests.compaction()
        if self.requests.chance(0.3):
            self.requests.pick(self.put, self.delete_range, self.txn)()
            request.revision = self.requests.revision
        # Rule: etcd corrupts a key that was both deleted and put in the revision it compacts to.
        if request.revision in self.rewrites:
            return
        # Otherwise timing decides whether the compaction overtakes a watch.
        self.settle()
        if not isinstance(self.check("Compact", request), str):
            self.requests.compacted = request.revision
            if self.requests.chance(0.5):
                everything = {"key": b"\0", "range_end": b"\0", "prev_kv": True}
                self.create(pb.WatchCreateRequest(**everything, start_revision=request.revision))

    def grant(self) -> None:
        request = self.requests.lease_grant()
        responses = self.call("LeaseGrant", request)
        for server, response in zip(self.both, responses, strict=True):
            # Generated IDs are random, and a short lease could expire at any step, even before this call.
            if not isinstance(response, str) and (request.ID == 0 or request.TTL < 3600):
                server.call("LeaseRevoke", pb.LeaseRevokeRequest(ID=response.ID))
                response.ID = request.ID or int(response.ID > 0)
        compare("the response", *responses)

    def revoke(self) -> None:
        self.check("LeaseRevoke", pb.LeaseRevokeRequest(ID=self.requests.lease()))

    def keep_alive(self) -> None:
        self.check("LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=self.requests.lease()))

    def time_to_live(self) -> None:
        request = pb.LeaseTimeToLiveRequest(ID=self.requests.lease(), keys=self.requests.chance(0.7))
        responses = self.call("LeaseTimeToLive", request)
        for response in responses:
            if not isinstance(response, str):
                # Rule: etcd lists the keys in no particular order.
                response.keys.sort()
                if response.TTL > 0 and 0 <= response.grantedTTL - response.TTL <= self.age() + 1:
                    response.TTL = response.grantedTTL
        compare("the response", *responses)

    def age(self) -> float:
        return time.monotonic() - self.started

    def list_leases(self) -> None:
        responses = self.call("LeaseLeases", pb.LeaseLeasesRequest())
        for response in responses:
            if not isinstance(response, str):
                # Rule: etcd lists leases by expiry.
                response.leases.sort(key=lambda lease: lease.ID)
        compare("the response", *responses)

    def send(self, **request: Any) -> None:
        self.history.append(pb.WatchRequest(**request))
        for server in self.both:
            server.send(**request)

    def watch(self) -> None:
        request = self.requests.watch()
        if self.etcd_3_4:
            # etcd 3.4: accepts a negative start revision.
            request.start_revision = max(request.start_revision, 0)
        self.create(request)

    def create(self, request: Any) -> None:
        if len(self.watches) >= MAX_WATCHES:
            self.cancel()
        self.send(create_request=request)
        created, ours = (server.receive("a creation", lambda r: r.created) for server in self.both)
        compare("the response", created, ours)
        if created.canceled:
            return
        watch_id = created.watch_id
        self.created_by[watch_id] = request
        # etcd 3.4: compaction drops the deletions of its own revision.
        self.quorate.hidden_deletions[watch_id] = self.requests.compacted if self.etcd_3_4 else 0
        if 0 < request.start_revision < self.requests.compacted:
            return self.end_compacted_watch(watch_id)
        self.watches[watch_id] = request
        self.catching_up |= 0 < request.start_revision <= self.requests.revision

    def end_compacted_watch(self, watch_id: int) -> None:
        compare(
            "the response", *(server.receive("a cancellation", lambda r: r.canceled) for server in self.both)
        )
        # Rule: etcd keeps a compacted watch until the client cancels it, and confirms that.
        self.send(cancel_request={"watch_id": watch_id})
        self.etcd.receive("a cancellation", lambda r: r.canceled)
        self.etcd.transcripts[watch_id].pop()

    def cancel(self) -> None:
        # A cancellation drops the events that are still on their way.
        self.settle()
        # A write that few watches see, so that a stale revision in the header shows.
        self.check("Put", pb.PutRequest(key=FENCE_KEY))
        known = self.watches and self.requests.chance(0.8)
        watch_id = self.requests.pick(*self.watches) if known else self.requests.watch_id()
        self.send(cancel_request={"watch_id": watch_id})
        if self.watches.pop(watch_id, None) is not None:
            responses = (server.receive("a cancellation", lambda r: r.canceled) for server in self.both)
            compare("the response", *responses)

    def progress(self) -> None:
        self.settle()
        start = max((request.start_revision for request in self.watches.values()), default=None)
        if start == self.requests.revision + 1:
            # The next fence reaches that revision, and could overtake the request.
            return
        if start is not None and start <= self.requests.revision:
            self.send(progress_request={})
            responses = (server.receive("progress", lambda r: r.watch_id == NO_WATCH) for server in self.both)
            compare("the response", *responses)
        elif self.etcd_3_4:
            # etcd 3.4: reports progress even without watches, or before their start.
            self.history.append(pb.WatchRequest(progress_request={}))
            self.quorate.send(progress_request={})
        else:
            self.send(progress_request={})
        self.settle()

    def settle(self) -> None:
        """Waits for all pending watch responses, and compares them."""
        theirs, ours = (server.fence(self.catching_up) for server in self.both)
        compare("the revision", str(theirs), str(ours))
        self.requests.revision, self.catching_up = theirs, False
        for watch_id in sorted({*self.etcd.transcripts, *self.quorate.transcripts}):
            self.compare_transcripts(watch_id)

    def compare_transcripts(self, watch_id: int) -> None:
        expected, actual = (server.transcripts[watch_id] for server in self.both)
        watch = f"watch {watch_id} ({show(self.created_by.get(watch_id, 'the whole stream'))})"
        # quorate does not order responses across watches, so some may follow the fence.
        if len(actual) < len(expected) and actual == expected[: len(actual)]:
            missing = show(expected[len(actual)])
            self.quorate.receive(f"{missing} to {watch}", lambda _: len(actual) >= len(expected))
        for theirs, ours in zip_longest(expected, actual, fillvalue="nothing"):
            compare(f"a response to {watch}", theirs, ours)
        self.events += len(expected)
        for server in self.both:
            del server.transcripts[watch_id]


def run_seed(seed: int, quorate: str, etcd: str) -> None:
    version = subprocess.check_output([etcd, "--version"], text=True).split()[2]
    with (
        running(Etcd, etcd, 1) as theirs,
        running(Quorate, quorate, 1) as ours,
        closing(Server("etcd", theirs.endpoints[0])) as reference,
        closing(Server("quorate", ours.endpoints[0])) as subject,
    ):
        run = Run(seed, reference, subject, version.startswith("3.4."))
        step = 0
        try:
            while step < STEPS:
                step += 1
                run.step()
            run.settle()
        except Failure as failure:
            history = "\n  ".join(map(show, run.history))
            sys.exit(
                f"Latest requests, oldest first:\n  {history}\n"
                f"FAILED: seed {seed}, step {step}, etcd {version}: {failure}\n"
                f"Repeat it with: .ci/differential {seed}"
            )
        print(
            f"seed {seed}: {STEPS} requests and {run.events} watch responses match etcd {version}", flush=True
        )


if __name__ == "__main__":
    if len(sys.argv) < 4 or not all(seed.isdecimal() for seed in sys.argv[3:]):
        sys.exit(__doc__)
    for argument in sys.argv[3:]:
        run_seed(int(argument), sys.argv[1], sys.argv[2])
