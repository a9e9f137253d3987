"""Installs deploy/chart on kube-apiserver, and runs the pods that the StatefulSet controller creates."""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import yaml
from deploy_archive import LOCATION, expect_archived, secret_variables, start_bucket
from deploy_containers import image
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
from harness import Quorate, expect, running
from kube_apiserver import Api, api_server, name_of
from sandbox import Network, Process, Spec, http_status, locate, output, probe

CHART = DEPLOY / "chart"
NAMESPACE = "coordination"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
RELEASE = "test"
NAME = f"{RELEASE}-quorate"
IMAGE = "--set=image.repository=quorate"


def selects(selector: dict[str, str], pod: Any) -> bool:
    return bool(selector) and selector.items() <= pod["metadata"]["labels"].items()


def expand(text: str, environment: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], text)


class Kubernetes:
    """A real API server and StatefulSet controller, with stand-ins for the kubelet and DNS."""

    def __init__(self, net: Network, api: Api, quorate: Path) -> None:
        self.net, self.api, self.quorate = net, api, quorate
        self.kubeconfig = net.folder / "kubeconfig"
        authority = base64.b64encode(Path(api.certificate).read_bytes()).decode()
        cluster = {"server": f"https://{api.host}:{api.port}", "certificate-authority-data": authority}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": api.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))
        self.kubeconfig.chmod(0o600)
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(net.folder),
            "KUBECONFIG": str(self.kubeconfig),
        }

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.expect(201, "POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        command = ["/controllers", "--kubeconfig=/kubeconfig", "--leader-elect=false", "--secure-port=0"]
        command.append("--controllers=statefulset,serviceaccount,garbagecollector")
        files = {"/controllers": locate("kube-controller-manager"), "/kubeconfig": self.kubeconfig}
        net.start(Spec("controllers", command, files=files), net.own_host)

    def helm(self, *arguments: str | Path) -> str:
        return output("helm", f"--namespace={NAMESPACE}", *arguments, env=self.environment)

    def get(self, path: str) -> Any:
        return self.api.expect(200, "GET", f"{CORE}/{path}")

    def secret(self, name: str) -> dict[str, bytes]:
        return {key: base64.b64decode(value) for key, value in self.get(f"secrets/{name}")["data"].items()}

    def create_secret(self, name: str, files: dict[str, str]) -> None:
        self.api.expect(201, "POST", f"{CORE}/secrets", {"metadata": {"name": name}, "stringData": files})

    def pods(self, count: int) -> list[Any]:
        self.net.wait_until(f"there are {count} pods", lambda: len(self.get("pods")["items"]) == count)
        return self.get("pods")["items"]

    def environment_of(self, pod: Any) -> dict[str, str]:
        environment: dict[str, str] = {}
        (container,) = pod["spec"]["containers"]
        for source in container.get("envFrom", []):
            environment.update((name, value.decode()) for name, value in self.secret(source["secretRef"]["name"]).items())
        for item in container["env"]:
            if "value" in item:
                value = expand(item["value"], environment)
            elif reference := item["valueFrom"].get("secretKeyRef"):
                value = self.secret(reference["name"])[reference["key"]].decode()
            else:
                value = {"metadata.name": name_of(pod)}[item["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[item["name"]] = value
        return environment

    def start(self, pod: Any) -> Process:
        """Runs a pod at a new address."""
        (container,), host = pod["spec"]["containers"], self.net.add_host()
        service = self.get(f"services/{pod['spec']['subdomain']}")["spec"]
        has_name = service["clusterIP"] == "None" and service.get("publishNotReadyAddresses")
        expect(
            "a pod has a DNS name before it is ready", has_name and selects(service["selector"], pod), True
        )
        domain = f"{pod['spec']['subdomain']}.{NAMESPACE}.svc.cluster.local"
        self.net.publish(f"{pod['spec']['hostname']}.{domain}", host.address)

        environment = self.environment_of(pod)
        arguments = [expand(argument, environment) for argument in container["args"]]
        spec = image(name_of(pod), self.quorate, arguments)
        spec.user, spec.environment = pod["spec"]["securityContext"]["runAsUser"], environment
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        for mount in container["volumeMounts"]:
            volume = volumes[mount["name"]]
            if claim := volume.get("persistentVolumeClaim"):
                spec.volumes[mount["mountPath"]] = self.net.directory(claim["claimName"])
            else:
                spec.files[mount["mountPath"]] = folder = self.net.directory(
                    f"{name_of(pod)}-{mount['name']}"
                )
                for key, value in self.secret(volume["secret"]["secretName"]).items():
                    (folder / key).write_bytes(value)
        return self.net.start(spec, host)

    def probes(self, node: Process) -> tuple[int | None, int | None]:
        """Returns the statuses of the liveness and readiness probes."""
        (container,) = self.get(f"pods/{node.spec.hostname}")["spec"]["containers"]
        address = node.host.address
        return probe(container, "livenessProbe", address), probe(container, "readinessProbe", address)

    def wait_until_ready(self, nodes: list[Process]) -> None:
        self.net.wait_until(
            "the pods are ready", lambda: all(self.probes(node) == (200, 200) for node in nodes)
        )


def validate(cluster: Kubernetes) -> None:
    cluster.helm("lint", "--strict", CHART, IMAGE)
    for values, message in (
        ("replicas=3", "set image.repository"),
        ("image.repository=quorate,replicas=0", "at least 1"),
        ("image.repository=quorate,clientTLS.requireCertificates=true", "needs clientTLS.secretName"),
        ("image.repository=q,clientTLS.requireCertificates=true,clientTLS.secretName=s,allowAnonymous=true", "only one"),
        ("image.repository=quorate,allowAnonymous=no", "/allowAnonymous"),
        ("image.repository=quorate,clientTls.secretName=s", "clientTls"),
        ("image.repository=quorate,clientTLS.requireCertificate=true", "requireCertificate"),
        ("image.repository=quorate,archive.location=s3://b", "needs both"),
        ("image.repository=quorate,archive.location=/mnt,archive.secretName=s", "must begin with s3://"),
    ):
        command = ["helm", "template", str(CHART), f"--set={values}"]
        done = subprocess.run(command, env=cluster.environment, capture_output=True, text=True, check=False)
        expect(f"the error for {values} is {done.stderr!r}; it has {message!r}", message in done.stderr, True)

    # Helm's own dry run skips admission and most validation, so the objects are submitted directly.
    for document in cluster.helm("template", RELEASE, CHART, IMAGE).split("---\n")[1:]:
        item = yaml.safe_load(document)
        group = "api" if item["apiVersion"] == "v1" else "apis"
        path = f"/{group}/{item['apiVersion']}/namespaces/{NAMESPACE}/{item['kind'].lower()}s"
        cluster.api.expect(201, "POST", path, item, dryRun="All", fieldValidation="Strict")
    print("chart: passes helm lint and a server-side dry run", flush=True)


def check_selectors(cluster: Kubernetes, pod: Any) -> None:
    budgets = f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets"
    budget = cluster.api.expect(200, "GET", f"{budgets}/{NAME}")["spec"]
    expect("the budget covers the pods", selects(budget["selector"]["matchLabels"], pod), True)
    ports = {(port["name"], port["protocol"]) for port in pod["spec"]["containers"][0]["ports"]}
    for service in cluster.get("services")["items"]:
        expect(f"{name_of(service)} selects the pods", selects(service["spec"]["selector"], pod), True)
        targets = {(port["targetPort"], port["protocol"]) for port in service["spec"]["ports"]}
        expect(f"targets of {name_of(service)} that the pods lack", targets - ports, set())


def check_lifecycle(cluster: Kubernetes) -> list[Process]:
    net = cluster.net
    cluster.helm("install", RELEASE, CHART, IMAGE)
    secret = cluster.secret(f"{NAME}-peers")
    # No pod is ever reported ready, so the controller creates all three only under parallel management.
    pods = cluster.pods(3)
    check_selectors(cluster, pods[0])
    nodes = [cluster.start(pods[0])]
    net.wait_until("the first pod waits for its peers", lambda: "waiting" in nodes[0].log.read_text())
    expect("the probes of a waiting pod", cluster.probes(nodes[0]), (200, 503))
    nodes += map(cluster.start, pods[1:])
    cluster.wait_until_ready(nodes)
    wait_for_voters(net, nodes, list(map(name_of, pods)))
    write(net, nodes[0])
    expect_secret_hidden(nodes[0], secret["secret"].decode())
    for node in nodes:
        expect_login_required(node, secret["root-password"].decode())
    for name in (NAME, f"{NAME}.{NAMESPACE}.svc", f"{NAME}-0.{NAME}-peers.{NAMESPACE}", "other.example"):
        status = http_status(nodes[0].host.address, 2381, "/metrics", name)
        expect(f"the metrics at {name}", status, 403 if name == "other.example" else 200)
    print("chart: three pods form a cluster, and take a write with the generated password", flush=True)

    for node in nodes[:2]:
        node.stop(signal.SIGKILL)
    shutil.rmtree(nodes[0].spec.volumes["/var/lib/quorate"])
    net.wait_until("the pod without a quorum is not ready", lambda: cluster.probes(nodes[2]) == (200, 503))
    nodes[0] = cluster.start(pods[0])
    net.wait_until("the empty pod waits for a quorum", lambda: "waiting" in nodes[0].log.read_text())
    expect("the probes of a pod that waits to join", cluster.probes(nodes[0]), (200, 503))
    nodes[1] = cluster.start(pods[1])
    cluster.wait_until_ready(nodes)
    wait_for_voters(net, nodes, list(map(name_of, pods)))
    read(net, nodes)
    print("chart: pods stay live without a quorum, and one that lost its volume rejoins", flush=True)

    cluster.helm("upgrade", RELEASE, CHART, IMAGE, "--set=replicas=5")
    expect("the secret after an upgrade", cluster.secret(f"{NAME}-peers"), secret)
    pods = cluster.pods(5)
    nodes += map(cluster.start, pods[3:])
    cluster.wait_until_ready(nodes)
    wait_for_voters(net, nodes, list(map(name_of, pods)))
    read(net, nodes)
    print("chart: an upgrade keeps the secret and adds two voters", flush=True)
    return nodes


def uninstall(cluster: Kubernetes, nodes: list[Process]) -> None:
    secret = cluster.secret(f"{NAME}-peers")
    cluster.helm("uninstall", RELEASE)
    stop(nodes)
    cluster.pods(0)
    expect("the secret after an uninstall", cluster.secret(f"{NAME}-peers"), secret)


def check_archive(cluster: Kubernetes, nodes: list[Process]) -> list[Process]:
    net = cluster.net
    uninstall(cluster, nodes)
    cluster.create_secret("archive-ca", {"ca.crt": start_bucket(net).read_text()})
    cluster.create_secret("archive", secret_variables(cluster.quorate))
    cluster.api.expect(201, "POST", f"{CORE}/serviceaccounts", {"metadata": {"name": "archiver"}})
    values = "replicas=5,archive.secretName=archive,archive.caSecretName=archive-ca,serviceAccountName=archiver"
    cluster.helm("install", RELEASE, CHART, IMAGE, f"--set={values}", f"--set-string=archive.location={LOCATION}")

    pods = cluster.pods(5)
    expect("the service account", pods[0]["spec"]["serviceAccountName"], "archiver")
    nodes = list(map(cluster.start, pods))
    cluster.wait_until_ready(nodes)
    net.wait_until("the archive has begun", lambda: any("uploaded a full" in node.log.read_text() for node in nodes))
    expect("exit status of a write", nodes[0].execute("quorate", "put", "archived", "").returncode, 0)
    expect_archived(net, nodes[0], "put archived")
    print("chart: the pods archive over TLS, with the credentials and the key from a Secret", flush=True)
    return nodes


def check_anonymous(cluster: Kubernetes, nodes: list[Process]) -> list[Process]:
    expect("exit status of `auth disable`", nodes[0].execute("quorate", "auth", "disable").returncode, 0)
    expect("a write from outside", put_from_outside(nodes[0]), 403)
    uninstall(cluster, nodes)
    cluster.helm("install", RELEASE, CHART, IMAGE, "--set=replicas=5,allowAnonymous=true")
    nodes = list(map(cluster.start, cluster.pods(5)))
    cluster.wait_until_ready(nodes)
    expect("a write from outside", put_from_outside(nodes[0]), 200)
    print("chart: only allowAnonymous admits other hosts without a login", flush=True)
    return nodes


def check_reinstall_with_tls(cluster: Kubernetes, nodes: list[Process]) -> None:
    net = cluster.net
    uninstall(cluster, nodes)

    folder = net.directory("tls")
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
    output(*new, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt", cwd=folder)
    leaf = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    leaf += ["-CA", "ca.crt", "-CAkey", "ca.key"]
    output(*new, *leaf, "-subj", "/CN=test", "-keyout", "tls.key", "-out", "tls.crt", cwd=folder)
    cluster.create_secret(
        "tls", {name: (folder / name).read_text() for name in ("ca.crt", "tls.crt", "tls.key")}
    )
    cluster.create_secret("own", {"secret": output(cluster.quorate, "secret")})
    values = "replicas=5,existingSecret=own,clientTLS.secretName=tls,clientTLS.requireCertificates=true"
    cluster.helm("install", RELEASE, CHART, IMAGE, f"--set={values}")

    nodes = list(map(cluster.start, cluster.pods(5)))
    cluster.wait_until_ready(nodes)
    mounted = nodes[0].spec.files["/etc/quorate/peers"] / "secret"
    expect("the mounted secret", mounted.read_bytes(), cluster.secret("own")["secret"])
    tls = "/etc/quorate/clients"
    read(net, nodes, f"--cacert={tls}/ca.crt", f"--cert={tls}/tls.crt", f"--key={tls}/tls.key")
    anonymous = nodes[0].execute("quorate", "get", "k", f"--cacert={tls}/ca.crt")
    expect("exit status without a client certificate", anonymous.returncode, 1)
    print("chart: a reinstall with client TLS and an existing secret keeps the data", flush=True)


def check(net: Network, quorate: Path) -> None:
    with running(Quorate, str(quorate), 1) as store, api_server("kube-apiserver", store, "0") as api:
        cluster = Kubernetes(net, api, quorate)
        validate(cluster)
        nodes = check_archive(cluster, check_lifecycle(cluster))
        check_reinstall_with_tls(cluster, check_anonymous(cluster, nodes))
