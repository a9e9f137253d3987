"""Checks failover through Sentinel, and a node whose clock is wrong, with redis-py. Usage: .ci/setups"""

import os
import subprocess
import sys
from typing import Any

import redis
from harness import expect, running, wait_until
from redis.sentinel import Sentinel
from resp_servers import Streams

HOUR_MS = 3_600_000


class Skewed(Streams):
    """The third node's clock is an hour ahead."""

    def start_node(self, node: int) -> subprocess.Popen[bytes]:
        if node != 2:
            return super().start_node(node)
        # `faketime` forks, so a signal to it would not reach the node.
        library = subprocess.check_output(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"], text=True).strip()
        clock = {"LD_PRELOAD": library, "FAKETIME": "+1h", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        return self.run(self.command(node), env=os.environ | clock)


def sentinel(cluster: Streams) -> None:
    ports = [cluster.resp_port(node) for node in range(3)]
    sentinels = Sentinel([("127.0.0.1", port) for port in ports], socket_timeout=10)
    client = sentinels.master_for("quorate", socket_timeout=10)

    def appends() -> bool:
        try:
            return bool(client.execute_command("XADD", "events", "IDMP", "producer", "after", "*", "n", 2))
        except redis.RedisError:
            return False

    client.xadd("events", {"n": 1})
    cluster.processes[ports.index(sentinels.discover_master("quorate")[1])].kill()
    wait_until("the client has found another node", appends)
    expect("the entries", client.xlen("events"), 2)
    print("a Sentinel client fails over")


def skewed_clock(cluster: Streams) -> None:
    good, ahead = (redis.Redis("127.0.0.1", cluster.resp_port(node), protocol=2) for node in (0, 2))

    def append() -> Any:
        return good.execute_command("XADD", "once", "IDMP", "producer", "key", "*", "n", 1)

    good.xgroup_create("jobs", "workers", "0", mkstream=True)
    good.xadd("jobs", {"n": 1})
    good.xreadgroup("workers", "first", {"jobs": ">"})
    expect("claims of a fresh entry", ahead.xautoclaim("jobs", "workers", "second", HOUR_MS // 2)[1], [])

    first = append()
    ahead.xadd("once", {"n": 2})
    expect("the id of a repeated append", append(), first)

    good.pexpire("jobs", HOUR_MS // 2)
    expect("the time to live is left", ahead.pttl("jobs") > HOUR_MS // 4, True)
    print("one node's clock decides nothing")


def main() -> None:
    with running(Streams, sys.argv[1], 3) as cluster:
        sentinel(cluster)
    with running(Skewed, sys.argv[1], 3) as cluster:
        skewed_clock(cluster)


if __name__ == "__main__":
    main()
