"""Runs redis-py and redis-cli against three nodes, and kills the leader while they work.

Usage: .ci/resp
"""

import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import redis
from harness import ask, expect, running, wait_until
from resp_servers import TIMEOUT_SECONDS, Connection, Streams


def connect(port: int, **options: Any) -> Any:
    return redis.Redis("127.0.0.1", port, decode_responses=True, socket_timeout=TIMEOUT_SECONDS, **options)


def cli(port: int, *arguments: str, stdin: str = "") -> list[str]:
    command = ["redis-cli", "-h", "127.0.0.1", "-p", str(port), *arguments]
    return subprocess.check_output(command, input=stdin, text=True, timeout=TIMEOUT_SECONDS).split()


def roles(cluster: Streams) -> list[int]:
    """Returns the nodes, with the leader first."""
    leaders: list[int] = []

    def find() -> bool:
        for node, port in enumerate(cluster.ports):
            status = ask(port, "/v3/maintenance/status") or {}
            if status.get("leader") == status.get("header", {}).get("member_id", ""):
                leaders.append(node)
        return bool(leaders)

    wait_until("there is a leader", find)
    return sorted(range(len(cluster.ports)), key=lambda node: node != leaders[0])


def check_redis_py(port: int, protocol: int) -> None:
    """redis-py parses every kind of reply."""
    client, name = connect(port, protocol=protocol, client_name="check"), f"resp{protocol}"
    expect("PING", client.ping(), True)
    expect("INFO", client.info()["role"], "master")
    expect("CLIENT INFO", client.client_info()["name"], "check")
    client.xgroup_create(name, "g", mkstream=True)
    first, second = client.pipeline().xadd(name, {"n": 1}).xadd(name, {"n": 2}, maxlen=10).execute()
    expect("XREVRANGE", client.xrevrange(name, count=1), [(second, {"n": "2"})])
    expect("XREADGROUP", first in str(client.xreadgroup("g", "ann", {name: ">"})), True)
    expect("XPENDING", client.xpending(name, "g")["consumers"], [{"name": "ann", "pending": 2}])
    expect("XAUTOCLAIM", client.xautoclaim(name, "g", "bob", 0, count=1), [second, [(first, {"n": "1"})], []])
    expect("XPENDING of a range", client.xpending_range(name, "g", "-", "+", 1)[0]["times_delivered"], 2)
    expect("XINFO STREAM", client.xinfo_stream(name)["last-entry"], (second, {"n": "2"}))
    expect("XINFO STREAM FULL", len(client.xinfo_stream(name, full=True)["groups"][0]["consumers"]), 2)
    expect("XINFO GROUPS", client.xinfo_groups(name)[0]["lag"], 0)
    expect("SCAN", list(client.scan_iter(f"*{protocol}", count=1)), [name])


def check_redis_cli(port: int) -> None:
    expect("redis-cli --pipe", cli(port, "--pipe", stdin="XADD cli 1-* f v\r\n" * 100)[-3:], ["0,", "replies:", "100"])
    expect("redis-cli -3", cli(port, "-3", "XRANGE", "cli", "(1-98", "+"), ["1-99", "f", "v"])
    expect("redis-cli --scan", cli(port, "--scan", "--pattern", "c*"), ["cli"])
    expect("a transaction", cli(port, stdin="MULTI\nDEL cli\nEXEC\n"), ["OK", "QUEUED", "1"])
    expect("another command", "only streams" in " ".join(cli(port, "GET", "a")), True)


def check_lost_quorum(cluster: Streams) -> None:
    """An append that may still commit must not get an error reply."""
    leader, *followers = roles(cluster)
    with closing(Connection(cluster.resp_port(leader))) as connection:
        for node in followers:
            cluster.processes[node].send_signal(signal.SIGSTOP)
        try:
            kind = connection.ask("XADD doubtful * f v")[0]
        except ConnectionError:
            kind = "closed"
        for node in followers:
            cluster.processes[node].send_signal(signal.SIGCONT)
    # Entries of the old term commit no later than this one.
    persist(connect(cluster.resp_port(leader)).xadd, "later", {"f": "v"})
    if kind == "-":
        expect("the entries after a refused append", connect(cluster.resp_port(leader)).xlen("doubtful"), 0)


def persist(command: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Repeats a command after redis-py has given up, which only a very slow election causes."""
    for _ in range(5):
        try:
            return command(*arguments, **options)
        except redis.ConnectionError as error:
            print(f"repeating a command after: {error}", file=sys.stderr)
    return command(*arguments, **options)


def check_leader_kill(cluster: Streams) -> None:
    leader, one, other = roles(cluster)
    producer, consumer = connect(cluster.resp_port(one)), connect(cluster.resp_port(other), protocol=2)
    producer.xgroup_create("events", "g", mkstream=True)
    producer.xcfgset("events", idmp_duration=300)
    added: list[str] = []
    handled: set[str] = set()
    stop = threading.Event()

    def produce() -> None:
        while not stop.is_set():
            number = len(added)
            added.append(persist(producer.xadd, "events", {"n": number}, idmp=("p", str(number))))

    def consume() -> None:
        # A read whose reply was lost leaves its entries pending, so "0" follows every read of new entries.
        for position in (">", "0"):
            streams = persist(consumer.xreadgroup, "g", "c", {"events": position}, block=100)
            ids = [entry for _, entries in streams for entry, _ in entries]
            handled.update(ids)
            if ids:
                persist(consumer.xack, "events", "g", *ids)

    def consume_until(what: str, count: int) -> None:
        def is_done() -> bool:
            consume()
            return len(handled) >= count or (not stop.is_set() and producing.done())

        wait_until(what, is_done)

    with ThreadPoolExecutor() as pool:
        try:
            # redis-cli does not reconnect, so this read must stay blocked through the election.
            blocked = pool.submit(cli, cluster.resp_port(other), "XREAD", "BLOCK", "0", "STREAMS", "late", "0")
            producing = pool.submit(produce)
            consume_until("entries flow", 50)
            cluster.processes[leader].kill()
            consume_until("entries flow under a new leader", len(added) + 50)
        finally:
            stop.set()
        producing.result()
        consume_until("all entries are handled", len(added))
        cli(cluster.resp_port(one), "XADD", "late", "1", "f", "v")
        expect("the blocked read", blocked.result(), ["late", "1-0", "f", "v"])

    stored = [(entry, {"n": str(number)}) for number, entry in enumerate(added)]
    expect("the stream", consumer.xrange("events"), stored)
    expect("the handled entries", handled, set(added))
    expect("the pending entries", consumer.xpending("events", "g")["pending"], 0)
    cluster.processes[leader].wait()
    cluster.processes[leader] = cluster.start_node(leader)
    cluster.wait(leader)
    expect("the stream on the restarted node", connect(cluster.resp_port(leader)).xrange("events"), stored)


def main(program: str) -> None:
    with running(Streams, program, 3) as cluster:
        check_redis_py(cluster.resp_port(0), 2)
        check_redis_py(cluster.resp_port(1), 3)
        check_redis_cli(cluster.resp_port(2))
        check_leader_kill(cluster)
        check_lost_quorum(cluster)
    print(f"redis-py {redis.__version__} and redis-cli work across a leader kill")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
