"""Checks that HAProxy finds every instance of a service over DNS, and keeps them. Usage: .ci/setups"""

import csv
import json
import socket
import subprocess
import sys

from discovery import Nodes
from harness import expect, running, wait_until

INSTANCES = 29

CONFIG = """
global
    stats socket {stats}
defaults
    timeout connect 1s
    timeout client 1s
    timeout server 1s
resolvers quorate
    nameserver node 127.0.0.1:{dns}
    accepted_payload_size 8192
    timeout resolve 100ms
    hold obsolete 0s
frontend unused
    bind 127.0.0.1:{port}
    default_backend web
backend web
    server-template web 40 _web._tcp.service.quorate resolvers quorate resolve-opts allow-dup-ip init-addr none
"""


def ask(nodes: Nodes, command: str) -> str:
    """Returns nothing until HAProxy has started."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(nodes.folder / "stats"))
            connection.sendall(f"{command}\n".encode())
            return connection.makefile().read()
    except OSError:
        return ""


def backends(nodes: Nodes) -> set[str]:
    rows = csv.DictReader(ask(nodes, "show stat -1 4 -1").splitlines())
    return {row["addr"] for row in rows if row["addr"] and not row["status"].startswith("MAINT")}


def valid_answers(nodes: Nodes) -> int:
    lines = (line.split() for line in ask(nodes, "show resolvers").splitlines())
    return sum(int(words[1]) for words in lines if words[:1] == ["valid:"])


def main() -> None:
    with running(Nodes, sys.argv[1], 1) as nodes:
        addresses = {f"127.0.1.{n + 1}:8080" for n in range(INSTANCES)}
        puts = "".join(f"put services/web/{address} '{json.dumps({'Addr': address})}'\n" for address in addresses)
        subprocess.run(nodes.quorate("txn"), input=f"\n{puts}\n", text=True, check=True, stdout=subprocess.DEVNULL)
        config = nodes.folder / "haproxy.cfg"
        config.write_text(CONFIG.format(stats=nodes.folder / "stats", dns=nodes.dns_port, port=nodes.dns_port + 1))
        nodes.processes.append(nodes.run(["haproxy", "-db", "-f", config]))

        wait_until("HAProxy has every instance", lambda: backends(nodes) == addresses, limit=60)
        enough = valid_answers(nodes) + 20

        def has_stayed() -> bool:
            expect("HAProxy's backends", backends(nodes), addresses)
            return valid_answers(nodes) >= enough

        wait_until("HAProxy has polled 20 times more", has_stayed)
    print(f"HAProxy keeps all {INSTANCES} instances")


if __name__ == "__main__":
    main()
