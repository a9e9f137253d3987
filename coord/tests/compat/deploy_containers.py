"""Runs the command lines of deploy/Containerfile and deploy/compose.yaml."""

import json
import os
import re
import secrets
import subprocess
from pathlib import Path

from deploy_archive import LOCATION, expect_archived, secret_variables, start_bucket
from deploy_nodes import (
    DEPLOY,
    expect_login_required,
    expect_secret_hidden,
    put_from_outside,
    read,
    stop,
    wait_for_voters,
    write,
)
from harness import expect
from sandbox import Network, Process, Spec, http_status, locate, output


def image(name: str, quorate: Path, arguments: list[str] | None = None) -> Spec:
    """Describes a container of the image. `arguments` replaces its CMD."""
    final = instructions()
    command = json.loads(final["ENTRYPOINT"]) + (arguments or json.loads(final["CMD"]))
    user = int(final["USER"].split(":")[0])
    expect("the image runs as root", user == 0, False)
    return Spec(name, command, user, files={copied_to("/src/target/release/quorate"): quorate})


def final_stage() -> str:
    return (DEPLOY / "Containerfile").read_text().rsplit("\nFROM ", 1)[1]


def instructions() -> dict[str, str]:
    return dict(re.findall(r"^([A-Z]+) (.*)", final_stage(), re.MULTILINE))


def copied_to(source: str) -> str:
    """Returns where the image has a file of the build stage."""
    return dict(re.findall(r"^COPY --from=build (\S+) (\S+)", final_stage(), re.MULTILINE))[source]


def check_image(net: Network, quorate: Path) -> None:
    spec, host = image("single", quorate), net.add_host()
    (volume,) = json.loads(instructions()["VOLUME"])
    spec.volumes[volume] = net.directory("volume")
    port = int(instructions()["EXPOSE"].split("/tcp")[0])
    node = net.start(spec, host)
    net.wait_until("the exposed port is ready", lambda: http_status(host.address, port, "/readyz") == 200)
    write(net, node)
    expect("a write from outside", put_from_outside(node), 403)
    stop([node])

    spec.environment["QUORATE_ROOT_PASSWORD"] = password = secrets.token_hex(16)
    node = net.start(spec, host)
    read(net, [node], f"--user=root:{password}")
    expect_login_required(node, password)
    print("container: one node restarts, and admits other hosts only with a root password", flush=True)

    # The test's CA stands in for the public ones.
    stop([node])
    spec.files[copied_to("/etc/ssl/certs/ca-certificates.crt")] = start_bucket(net)
    spec.environment.update(secret_variables(quorate), QUORATE_ARCHIVE=LOCATION)
    node = net.start(spec, host)
    put = ["quorate", "put", "archived", "", f"--user=root:{password}"]
    net.wait_until("the archive has begun", lambda: "uploaded a full backup" in node.log.read_text())
    expect("exit status of a write", node.execute(*put).returncode, 0)
    expect_archived(net, node, "put archived")
    print("container: the node archives over TLS", flush=True)


def check_compose(net: Network, quorate: Path) -> None:
    secret = output(quorate, "secret").strip()
    config = ["docker-compose", f"--file={DEPLOY}/compose.yaml", f"--env-file={os.devnull}", "config"]
    environment = {"PATH": os.environ["PATH"], "HOME": str(net.folder)}
    unset = subprocess.run(config, env=environment, capture_output=True, text=True, check=False)
    expect("a missing variable is reported", unset.returncode != 0 and "QUORATE_" in unset.stderr, True)
    password = secrets.token_hex(16)
    environment.update(QUORATE_SECRET=secret, QUORATE_ROOT_PASSWORD=password)
    project = json.loads(output(*config, "--format=json", env=environment))
    services = project["services"]

    def start(name: str) -> Process:
        service, host = services[name], net.add_host()
        build = service["build"]
        expect("the container file", Path(build["context"], build["dockerfile"]), DEPLOY / "Containerfile")
        spec = image(name, quorate, service["command"])
        spec.environment = service["environment"]
        # The health check uses these programs of the base image.
        spec.files.update({f"/usr/bin/{program}": locate(program) for program in ("bash", "grep")})
        spec.volumes = {volume["target"]: net.directory(volume["source"]) for volume in service["volumes"]}
        net.publish(name, host.address)
        return net.start(spec, host)

    def is_healthy(node: Process) -> bool:
        kind, *command = services[node.spec.hostname]["healthcheck"]["test"]
        expect("the kind of health check", kind, "CMD")
        return node.execute(*command).returncode == 0

    first, *others = services
    nodes = [start(first)]
    net.wait_until("the first node waits for its peers", lambda: "waiting" in nodes[0].log.read_text())
    expect("a waiting node is healthy", is_healthy(nodes[0]), False)
    nodes += map(start, others)
    net.wait_until("all nodes are healthy", lambda: all(map(is_healthy, nodes)))
    wait_for_voters(net, nodes, list(services))
    write(net, nodes[0])
    expect_secret_hidden(nodes[0], secret)
    for node in nodes:
        expect_login_required(node, password)
        (port,) = services[node.spec.hostname]["ports"]
        expect("the address of a published port", port["host_ip"], "127.0.0.1")
        expect("/version at its target", http_status(node.host.address, port["target"], "/version"), 200)

    # Like `down` and `up`, which give the containers new addresses.
    stop(nodes)
    nodes = list(map(start, services))
    read(net, nodes)
    expect_login_required(nodes[0], password)
    print("compose: three nodes form a cluster, take a write and restart at new addresses", flush=True)
