"""Checks on running nodes, however they were deployed."""

import http.client
import json
from contextlib import closing

from harness import ROOT, expect
from sandbox import Network, Process

DEPLOY = ROOT / "deploy"


def expect_secret_hidden(node: Process, secret: str) -> None:
    expect(
        "the secret is in a flag or the log",
        secret in " ".join(node.spec.command) + node.log.read_text(),
        False,
    )


def put_from_outside(node: Process, password: str | None = None) -> int:
    """Writes a key from another host, as root if there is a password. Returns the HTTP status."""
    with closing(http.client.HTTPConnection(node.host.address, 2379, timeout=60)) as connection:
        headers = {}
        if password:
            connection.request("POST", "/v3/auth/authenticate", json.dumps({"name": "root", "password": password}))
            headers["Authorization"] = json.load(connection.getresponse())["token"]
        connection.request("POST", "/v3/kv/put", '{"key": "b3V0c2lkZQ=="}', headers)
        return connection.getresponse().status


def expect_login_required(node: Process, password: str) -> None:
    expect("a write without a login", put_from_outside(node), 400)
    expect("a write as root", put_from_outside(node, password), 200)
    expect_secret_hidden(node, password)


def wait_for_voters(net: Network, nodes: list[Process], names: list[str], *flags: str) -> None:
    """Waits until every node lists exactly these members, all of them voters."""

    def voters(node: Process) -> list[str]:
        done = node.execute("quorate", "member", "list", "--json", *flags)
        members = json.loads(done.stdout)["members"] if done.returncode == 0 else []
        return sorted("a learner" if member["learner"] else member["name"] for member in members)

    net.wait_until(f"the voters are {names}", lambda: all(voters(node) == sorted(names) for node in nodes))


def write(net: Network, node: Process, *flags: str) -> None:
    net.wait_until(
        "a write succeeds", lambda: node.execute("quorate", "put", "k", "v", *flags).returncode == 0
    )


def read(net: Network, nodes: list[Process], *flags: str) -> None:
    """Checks that every node has what `write` wrote."""
    for node in nodes:

        def has_read(node: Process = node) -> bool:
            done = node.execute("quorate", "get", "k", *flags)
            if done.returncode == 0:
                expect(f"the key and value on {node.spec.hostname}", done.stdout.split(), ["k", "v"])
            return done.returncode == 0

        net.wait_until(f"{node.spec.hostname} serves a read", has_read)


def stop(nodes: list[Process]) -> None:
    for node in nodes:
        expect(f"exit status of {node.spec.hostname} after SIGTERM", node.stop(), 0)
