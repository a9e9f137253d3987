"""Checks deploy/quorate.service, and runs it on three hosts."""

import re
import shlex
import socket
from pathlib import Path

from deploy_nodes import (
    DEPLOY,
    expect_secret_hidden,
    read,
    stop,
    wait_for_voters,
    write,
)
from harness import expect
from sandbox import Network, Spec, output

UNIT = DEPLOY / "quorate.service"
# The first id that systemd gives to dynamic users.
DYNAMIC_USER = 61184


def assignments(path: Path) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", path.read_text().replace("\\\n", " "), re.MULTILINE))


def expand(line: str, specifiers: dict[str, str], environment: dict[str, str]) -> list[str]:
    """Splits a command line as described in systemd.service(5)."""
    words = []
    for word in shlex.split(re.sub(r"%(.)", lambda match: specifiers[match[1]], line)):
        if re.fullmatch(r"\$\w+", word):
            words += shlex.split(environment[word[1:]])
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda match: environment[match[1]], word))
    return words


def validate(program: str, quorate: Path) -> None:
    installed = ["bwrap", "--dev-bind", "/", "/", "--tmpfs", str(Path(program).parent)]
    installed += ["--ro-bind", str(quorate), program]
    # It exits with 0 even if it ignores an invalid setting.
    verify = ["sh", "-c", 'systemd-analyze verify "$0" 2>&1', str(UNIT)]
    expect("the output of systemd-analyze verify", output(*installed, *verify), "")
    output("systemd-analyze", "security", "--offline=true", "--threshold=20", UNIT)


def check(net: Network, quorate: Path) -> None:
    unit, settings = assignments(UNIT), assignments(DEPLOY / "quorate.env")
    program = unit["ExecStart"].split()[0]
    validate(program, quorate)
    expect("the type and start timeout", (unit["Type"], unit["TimeoutStartSec"]), ("notify", "infinity"))
    secret = output(quorate, "secret").strip()
    credentials = net.directory("credentials")
    (credentials / unit["LoadCredential"].split(":")[0]).write_text(secret + "\n")

    peers = {peer.split(":")[0]: peer for peer in settings["PEERS"].split(",")}
    specs, hosts, managers = [], [], []
    for name, address in peers.items():
        hosts.append(net.add_host())
        net.publish(name, hosts[-1].address)
        managers.append(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        managers[-1].bind(str(net.folder / f"{name}.sock"))
        managers[-1].setblocking(False)
        environment = {**settings, "ADVERTISE": address, "NOTIFY_SOCKET": "/run/systemd/notify"}
        specifiers = {"S": "/var/lib", "d": f"/run/credentials/{UNIT.name}", "H": name}
        files = {program: quorate, specifiers["d"]: credentials}
        files[environment["NOTIFY_SOCKET"]] = net.folder / f"{name}.sock"
        volumes = {f"/var/lib/{unit['StateDirectory']}": net.directory(name)}
        command = expand(unit["ExecStart"], specifiers, environment)
        specs.append(Spec(name, command, DYNAMIC_USER, environment, files, volumes))

    def pending(manager: socket.socket) -> bool:
        try:
            while manager.recv(100, socket.MSG_PEEK).startswith(b"EXTEND_TIMEOUT_USEC="):
                manager.recv(100)
        except BlockingIOError:
            return False
        return True

    def expect_notifications(state: bytes) -> None:
        net.wait_until(f"every node sends {state!r}", lambda: all(map(pending, managers)))
        expect("the notifications", [manager.recv(100) for manager in managers], [state] * len(managers))

    nodes = [net.start(specs[0], hosts[0])]
    net.wait_until("the first node waits for its peers", lambda: "waiting" in nodes[0].log.read_text())
    expect("a waiting node has sent a notification", pending(managers[0]), False)
    nodes += map(net.start, specs[1:], hosts[1:])
    expect_notifications(b"READY=1")
    expect(
        "exit statuses once ready", [node.execute("quorate", "status").returncode for node in nodes], [0] * 3
    )
    wait_for_voters(net, nodes, list(peers))
    write(net, nodes[0])
    expect_secret_hidden(nodes[0], secret)
    stop(nodes)
    expect_notifications(b"STOPPING=1")

    nodes = list(map(net.start, specs, hosts))
    expect_notifications(b"READY=1")
    read(net, nodes)
    print("systemd: three nodes form a cluster, notify, take a write and restart", flush=True)
