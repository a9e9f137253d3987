"""Runs etcd's Go client and grpcio against a new three-node cluster for each check.

Usage: .ci/grpc-clients [CHECK...]
"""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import grpc
from etcd_api import pb, stubs
from harness import TIMEOUT_SECONDS, Cluster, Quorate, ask, expect, running, wait_until

OPTIONS = [("grpc.enable_http_proxy", 0)]


def follower(cluster: Cluster) -> str:
    leader = cluster.leader()
    return next(endpoint for endpoint in cluster.endpoints if endpoint != leader)


def lose_quorum(cluster: Cluster) -> str:
    """Kills all nodes but the first, and returns its endpoint once it has no leader."""
    for process in cluster.processes[1:]:
        process.kill()

    def leaderless() -> bool:
        status = ask(cluster.ports[0], "/v3/maintenance/status")
        return status is not None and status.get("leader", "0") == "0"

    wait_until("the last node has no leader", leaderless)
    return cluster.endpoints[0]


def error_of(call: Any, request: Any, **options: Any) -> tuple[grpc.StatusCode, str | None]:
    try:
        call(request, timeout=TIMEOUT_SECONDS, **options)
    except grpc.RpcError as error:
        return error.code(), error.details()
    return grpc.StatusCode.OK, None


def round_trip(channel: grpc.Channel) -> None:
    kv, value = stubs.KVStub(channel), b"value" * 100_000
    revision = kv.Put(pb.PutRequest(key=b"key", value=value), timeout=TIMEOUT_SECONDS).header.revision
    expect(
        "the value read", kv.Range(pb.RangeRequest(key=b"key"), timeout=TIMEOUT_SECONDS).kvs[0].value, value
    )
    create = pb.WatchRequest(create_request={"key": b"key", "start_revision": revision})
    responses = stubs.WatchStub(channel).Watch(iter([create]), timeout=TIMEOUT_SECONDS)
    expect("the watch is created", next(responses).created, True)
    expect("the value watched", next(responses).events[0].kv.value, value)
    responses.cancel()


def grpcio_addresses(cluster: Cluster) -> None:
    """The setting and the failure without it are in docs/etcd-compatibility.md."""
    target = "ipv4:" + ",".join(cluster.endpoints)
    with grpc.insecure_channel(target, [*OPTIONS, ("grpc.default_authority", "localhost")]) as channel:
        round_trip(channel)
        cluster.processes[0].kill()
        cluster.processes[0].wait()
        read = stubs.KVStub(channel).Range, pb.RangeRequest(key=b"key")
        wait_until("another address serves", lambda: error_of(*read)[0] == grpc.StatusCode.OK)
    with grpc.insecure_channel(target, OPTIONS) as channel:
        code, _ = error_of(stubs.KVStub(channel).Range, pb.RangeRequest(key=b"key"))
        expect("a call without grpc.default_authority", code, grpc.StatusCode.INTERNAL)
    print("a target with several addresses works with grpc.default_authority")


def grpcio_gzip(cluster: Cluster) -> None:
    with grpc.insecure_channel(follower(cluster), OPTIONS, grpc.Compression.Gzip) as channel:
        round_trip(channel)
        code, _ = error_of(stubs.KVStub(channel).Put, pb.PutRequest(key=b"key", value=bytes(16 << 20)))
        expect("a request of 16 MiB before compression", code, grpc.StatusCode.RESOURCE_EXHAUSTED)
    print("compressed calls work, within the size limit")


def grpcio_require_leader(cluster: Cluster) -> None:
    with grpc.insecure_channel(lose_quorum(cluster), OPTIONS) as channel:
        kv, read = stubs.KVStub(channel), pb.RangeRequest(key=b"key", serializable=True)
        expect("a serializable read", error_of(kv.Range, read), (grpc.StatusCode.OK, None))
        calls = [
            (kv.Range, read),
            (kv.Put, pb.PutRequest(key=b"key")),
            (stubs.LeaseStub(channel).LeaseGrant, pb.LeaseGrantRequest(TTL=60)),
        ]
        for call, request in calls:
            error = error_of(call, request, metadata=[("hasleader", "true")])
            expect(type(request).__name__, error, (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader"))
    print("calls that require a leader fail without one")


def main(quorate: str, clientv3: str, names: list[str]) -> None:
    def go(check: str, endpoint: Callable[[Cluster], str]) -> Callable[[Cluster], object]:
        return lambda cluster: subprocess.run([clientv3, check, endpoint(cluster)], check=True)

    checks = {
        "go-cancellations": go("cancellations", Cluster.leader),
        "go-leases-leader": go("leases", Cluster.leader),
        "go-leases-follower": go("leases", follower),
        "go-progress": go("progress", follower),
        "go-gzip": go("gzip", follower),
        "go-require-leader": go("require-leader", lose_quorum),
        "grpcio-addresses": grpcio_addresses,
        "grpcio-gzip": grpcio_gzip,
        "grpcio-require-leader": grpcio_require_leader,
    }
    if unknown := [name for name in names if name not in checks]:
        sys.exit(f"unknown check '{unknown[0]}'; choose from: {' '.join(checks)}")
    failed = []
    for name in names or checks:
        print(f"{name}: ", end="", flush=True)
        try:
            with running(Quorate, quorate, 3) as cluster:
                checks[name](cluster)
        except (SystemExit, grpc.RpcError, subprocess.CalledProcessError) as error:
            print(error, flush=True)
            failed.append(name)
    if failed:
        sys.exit(f"FAILED: {' '.join(failed)}")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2], sys.argv[3:])
