"""Finds registered instances with dig and Prometheus, or with a Go client. Run by .ci/discovery.

Usage: discovery.py QUORATE [GO_CLIENT]
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from harness import Quorate, expect, fetch, free_ports, running, wait_until


class Nodes(Quorate):
    """A cluster whose first node serves DNS."""

    @property
    def dns_port(self) -> int:
        return self.ports[0] + 2

    def command(self, node: int) -> list[str]:
        dns = ["--listen-dns", f"127.0.0.1:{self.dns_port}"] if node == 0 else []
        return [*super().command(node), *dns]

    def quorate(self, *args: str) -> list[str]:
        return [str(self.program), args[0], "--timeout", "120", "--endpoints", self.endpoints[0], *args[1:]]

    def dig(self, *args: str) -> str:
        command = ["dig", "-r", "@127.0.0.1", "-p", str(self.dns_port), "+timeout=60", *args]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    def records(self, *args: str) -> list[str]:
        return sorted(self.dig("+short", *args).splitlines())


@contextmanager
def process(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.terminate()


@contextmanager
def registered(nodes: Nodes, service: str, address: str, *flags: str) -> Iterator[None]:
    with process(nodes.quorate("service", "register", service, "--address", address, "--ttl", "600", *flags)) as child:
        assert child.stdout
        expect("the first output", child.stdout.readline()[:3], "UP ")
        yield


def check_dig(nodes: Nodes) -> None:
    with registered(nodes, "web", "10.0.0.5:8080", "--tag", "a"), registered(nodes, "web", "[fd00::6]:8081"):
        wait_until("both are in DNS", lambda: len(nodes.records("web.service.quorate", "SRV")) == 2)
        for transport in ("+notcp", "+tcp", "+noedns"):
            expect("A", nodes.records(transport, "WEB.service.quorate"), ["10.0.0.5"])
            expect("AAAA", nodes.records(transport, "web.service.quorate", "AAAA"), ["fd00::6"])
            for name in ("a.web.service.quorate", "_web._a.service.quorate"):
                expect(name, nodes.records(transport, name, "SRV"), ["1 1 8080 0a000005.addr.quorate."])
        for query, status in (
            ("web.service.quorate TXT", "NOERROR"),
            ("db.service.quorate", "NXDOMAIN"),
            ("example.invalid", "REFUSED"),
            ("web.service.quorate +edns=1 +noednsneg", "BADVERS"),
        ):
            output = nodes.dig(*query.split())
            seen = (f"status: {status}" in output, "\tSOA\t" in output, "malformed" in output)
            expect(output, seen, (True, status in ("NOERROR", "NXDOMAIN"), False))
    wait_until("both have left DNS", lambda: "NXDOMAIN" in nodes.dig("web.service.quorate"))

    puts = "".join(f"put services/big/{n} '{json.dumps({'Addr': f'10.0.1.{n}:80'})}'\n" for n in range(100))
    subprocess.run(nodes.quorate("txn"), input=f"\n{puts}\n", text=True, check=True, stdout=subprocess.DEVNULL)
    wait_until("dig gets all records over TCP", lambda: len(nodes.records("big.service.quorate")) == 100)
    expect("the truncated answer", len(nodes.records("+ignore", "big.service.quorate")), 8)
    print("dig finds registered instances")


def check_prometheus(nodes: Nodes) -> None:
    """Prometheus scrapes what it discovers, so the only instance that it may see is the node itself."""
    with registered(nodes, "node", nodes.endpoints[0], "--tag", "a", "--user", "root:secret"):
        job = {
            "job_name": "services",
            "http_sd_configs": [
                {
                    "url": f"http://{nodes.endpoints[0]}/discovery/prometheus?service=node",
                    "refresh_interval": "1s",
                    "basic_auth": {"username": "prometheus", "password": "secret"},
                }
            ],
            "relabel_configs": [
                {"source_labels": ["__meta_quorate_tags"], "regex": ".*,a,.*", "action": "keep"},
                {"source_labels": ["__meta_quorate_service"], "target_label": "service"},
            ],
        }
        config, port = nodes.folder / "prometheus.yml", free_ports(1)
        config.write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}))
        storage = f"--storage.tsdb.path={nodes.folder / 'prometheus'}"
        nodes.processes.append(
            nodes.run(["prometheus", f"--config.file={config}", f"--web.listen-address=127.0.0.1:{port}", storage])
        )

        def targets() -> list[tuple[str, str, str]] | None:
            page = fetch(port, "GET", "/api/v1/targets")
            active = page["data"]["activeTargets"] if page else []
            found = [(it["labels"]["service"], it["labels"]["instance"], it["health"]) for it in active]
            return found if page else None

        wait_until("Prometheus scrapes the instance", lambda: targets() == [("node", nodes.endpoints[0], "up")])
    wait_until("Prometheus drops the instance", lambda: targets() == [])
    print("Prometheus finds registered instances")


def enable_auth(nodes: Nodes) -> None:
    for command in (
        "user add root",
        "user grant-role root root",
        "user add prometheus",
        "role add discovery",
        "role grant-permission discovery read services/ --prefix",
        "user grant-role prometheus discovery",
        "auth enable",
    ):
        subprocess.run(nodes.quorate(*command.split()), input=b"secret\n", check=True, stdout=subprocess.DEVNULL)
    expect("an anonymous request", fetch(nodes.ports[0], "GET", "/discovery/prometheus"), None)


def check_go(nodes: Nodes, program: str) -> None:
    """The nodes stand in for the instances of a gRPC service."""
    with registered(nodes, "kv", nodes.endpoints[1], "--tag", "b"), process([program, nodes.endpoints[0]]) as client:

        def responders() -> str:
            assert client.stdin and client.stdout
            print(file=client.stdin, flush=True)
            return client.stdout.readline().strip() or sys.exit("FAILED: the Go client has exited")

        expect("the responders", responders(), "[2]")
        with registered(nodes, "kv", nodes.endpoints[0], "--tag", "a"):
            wait_until("both instances respond", lambda: responders() == "[1 2]")
        wait_until("only the second responds", lambda: responders() == "[2]")
    listed = json.loads(subprocess.check_output(nodes.quorate("service", "list", "go", "--json")))
    expect("Go's instance", listed["instances"], [{"service": "go", "id": "1", "address": "10.0.0.7:80", "tags": ["a"]}])
    print("etcd's resolver finds registered instances")


def main() -> None:
    if len(sys.argv) > 2:
        with running(Nodes, sys.argv[1], 2) as nodes:
            check_go(nodes, sys.argv[2])
        return
    with running(Nodes, sys.argv[1], 1) as nodes:
        check_dig(nodes)
        enable_auth(nodes)
        check_prometheus(nodes)


if __name__ == "__main__":
    main()
