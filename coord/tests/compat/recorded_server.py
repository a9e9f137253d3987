"""A connection to one server that records responses in a form that can be compared between servers."""

import queue
import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import grpc
from etcd_api import pb, stubs
from google.protobuf import text_format

TIMEOUT_SECONDS = 60
FENCE_KEY = b"fence"
FENCE_ID = 1_000_000
NO_WATCH = -1


class Failure(Exception):
    pass


def show(message: Any) -> str:
    if isinstance(message, str):
        return message
    return f"{type(message).__name__} {{ {text_format.MessageToString(message, as_one_line=True)} }}"


def anonymize(response: Any) -> Any:
    """Reduces the header's cluster, member and term to whether they are set."""
    for field in ("cluster_id", "member_id", "raft_term"):
        if getattr(response.header, field):
            setattr(response.header, field, 1)
    return response


class Server:
    def __init__(self, name: str, endpoint: str) -> None:
        self.name = name
        self.channel = grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)])
        self.kv, self.lease = stubs.KVStub(self.channel), stubs.LeaseStub(self.channel)
        # By watch ID. Events are listed one by one, because batching depends on timing.
        self.transcripts: defaultdict[int, list[Any]] = defaultdict(list)
        # By watch ID, a revision whose deletions are left out of the transcript.
        self.hidden_deletions: dict[int, int] = {}
        self.watch_requests: queue.Queue[Any] = queue.Queue()
        self.watch_responses: queue.Queue[Any] = queue.Queue()
        threading.Thread(target=self.read_watch_stream, daemon=True).start()

    def close(self) -> None:
        self.watch_requests.put(None)
        self.channel.close()

    def call(self, method: str, request: Any) -> Any:
        """Returns the response, or the error as a string."""
        call = getattr(self.lease if method.startswith("Lease") else self.kv, method)
        try:
            if method == "LeaseKeepAlive":
                [response] = call(iter([request]), timeout=TIMEOUT_SECONDS)
                return anonymize(response)
            return anonymize(call(request, timeout=TIMEOUT_SECONDS))
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"

    def read_watch_stream(self) -> None:
        try:
            for response in stubs.WatchStub(self.channel).Watch(iter(self.watch_requests.get, None)):
                self.watch_responses.put(response)
            self.watch_responses.put("no error")
        except grpc.RpcError as error:
            self.watch_responses.put(f"{error.code().name}: {error.details()}")

    def send(self, **request: Any) -> None:
        self.watch_requests.put(pb.WatchRequest(**request))

    def receive(self, what: str, wanted: Callable[[Any], bool]) -> Any:
        """Records watch responses up to the first wanted one, and returns that."""
        while True:
            try:
                response = self.watch_responses.get(timeout=TIMEOUT_SECONDS)
            except queue.Empty:
                raise Failure(f"{self.name} did not send {what}") from None
            if isinstance(response, str):
                raise Failure(f"{self.name} ended the watch stream: {response}")
            self.record(anonymize(response))
            if wanted(response):
                return response

    def record(self, response: Any) -> None:
        if any(event.kv.mod_revision > response.header.revision for event in response.events):
            raise Failure(f"{self.name} sent an event newer than its header: {show(response)}")
        if response.watch_id == FENCE_ID:
            return
        transcript = self.transcripts[response.watch_id]
        if not response.events:
            transcript.append(response)
        hidden = self.hidden_deletions.get(response.watch_id)
        for event in response.events:
            if event.kv.key != FENCE_KEY and (event.type, event.kv.mod_revision) != (event.DELETE, hidden):
                transcript.append(event)

    def fence(self, catch_up: bool) -> int:
        """Receives the events of all earlier writes, and returns the new revision.

        Writes a key and waits for its event on the same stream. etcd serves watches that start in the past
        from a periodic task, so with `catch_up` the fence's own watch starts in the past too.
        """

        def write() -> int:
            return self.kv.Put(pb.PutRequest(key=FENCE_KEY), timeout=TIMEOUT_SECONDS).header.revision

        def receive_event() -> None:
            self.receive("the fence's event", lambda r: r.watch_id == FENCE_ID and len(r.events) > 0)

        start = write() if catch_up else 0
        self.send(create_request={"key": FENCE_KEY, "watch_id": FENCE_ID, "start_revision": start})
        self.receive("the fence's creation", lambda r: r.watch_id == FENCE_ID)
        if catch_up:
            receive_event()
        revision = write()
        receive_event()
        self.send(cancel_request={"watch_id": FENCE_ID})
        self.receive("the fence's cancellation", lambda r: r.watch_id == FENCE_ID)
        return revision
