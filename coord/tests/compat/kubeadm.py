"""Moves a kubeadm control plane from etcd to quorate.

Usage: .ci/kubeadm

kubeadm generates the certificates and the static pods. quorate runs the etcd pod's command line unchanged, as a
program named `etcd`; only the directory behind the pod's data volume differs.
"""

import base64
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from harness import TIMEOUT_SECONDS, expect
from kube_apiserver import CONFIG_MAPS, Api, check_crud, name_of, version_of
from sandbox import OWN_ADDRESS, Network, Process, Spec, locate, network, output, probe

OBJECTS = 5000
# kube-apiserver creates objects of these resources itself.
BUILT_IN = ["/api/v1/namespaces", "/api/v1/services", "/apis/rbac.authorization.k8s.io/v1/clusterroles"]
# kubeadm writes flags for etcd 3.6. These are omitted for the older etcd, but not for quorate.
NEWER_FLAGS = ("--feature-gates=", "--watch-progress-notify-interval=")


class ControlPlane:
    """The files that kubeadm writes on a control plane machine."""

    def __init__(self, net: Network) -> None:
        self.net, self.root = net, net.directory("root")
        self.pki = self.root / "etc/kubernetes/pki"
        # With an explicit version, kubeadm does not look up the latest one.
        version = output("kubeadm", "version", "--output=short").strip()
        config: list[dict[str, Any]] = [
            {
                "kind": "InitConfiguration",
                "localAPIEndpoint": {"advertiseAddress": OWN_ADDRESS},
                "nodeRegistration": {"name": "control-plane", "criSocket": "unix:///unused.sock"},
            },
            {"kind": "ClusterConfiguration", "kubernetesVersion": version},
        ]
        documents = [{"apiVersion": "kubeadm.k8s.io/v1beta4", **document} for document in config]
        (self.root / "kubeadm.yaml").write_text(yaml.safe_dump_all(documents))
        for phase in ("certs all", "kubeconfig super-admin", "etcd local", "control-plane apiserver"):
            output(
                "kubeadm", f"--rootfs={self.root}", "init", "phase", *phase.split(), "--config=/kubeadm.yaml"
            )
        print(f"kubeadm {version} wrote the certificates and manifests", flush=True)

    def read(self, name: str) -> Any:
        return yaml.safe_load((self.root / "etc/kubernetes" / name).read_text())

    def pod(self, name: str) -> Any:
        return self.read(f"manifests/{name}.yaml")["spec"]

    def spec(self, name: str, program: Path) -> Spec:
        pod = self.pod(name)
        (container,) = pod["containers"]
        spec = Spec(name, container["command"], files={f"/usr/local/bin/{container['command'][0]}": program})
        sources = {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"]}
        for mount in container["volumeMounts"]:
            source = self.root / sources[mount["name"]].lstrip("/")
            source.mkdir(mode=0o700, parents=True, exist_ok=True)
            (spec.files if mount.get("readOnly") else spec.volumes)[mount["mountPath"]] = source
        return spec

    def start_etcd(self, spec: Spec, *probes: str) -> Process:
        process = self.net.start(spec, self.net.own_host)
        self.net.wait_until("etcdctl finds it healthy", lambda: self.etcdctl("endpoint", "health") == 0)
        (container,) = self.pod("etcd")["containers"]
        self.net.wait_until(
            f"{probes} pass", lambda: all(probe(container, kind, OWN_ADDRESS) == 200 for kind in probes)
        )
        return process

    def etcdctl(self, *arguments: str | Path, certificate: bool = True) -> int:
        pki = self.pki / "etcd"
        flags = [f"--endpoints=https://{OWN_ADDRESS}:2379", f"--cacert={pki}/ca.crt"]
        if certificate:
            flags += [f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"]
        command = ["etcdctl", *flags, *arguments]
        return subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, check=False).returncode

    @contextmanager
    def api_server(self) -> Iterator[Api]:
        process = self.net.start(self.spec("kube-apiserver", locate("kube-apiserver")), self.net.own_host)
        user = self.read("super-admin.conf")["users"][0]["user"]
        identity = self.root / "admin.pem"
        identity.write_bytes(
            b"".join(base64.b64decode(user[f"client-{x}-data"]) for x in ("certificate", "key"))
        )
        api = Api(OWN_ADDRESS, 6443, str(self.pki / "ca.crt"))
        api.tls.load_cert_chain(identity)
        self.net.wait_until("kube-apiserver is ready", api.is_ready)
        yield api
        process.stop(signal.SIGKILL)


def by_name(listed: Any) -> dict[str, Any]:
    return {name_of(item): item for item in listed["items"]}


def expect_unchanged(path: str, before: Any, after: Any) -> None:
    old, new = by_name(before), by_name(after)
    expect(f"objects of {path} that are missing or new", old.keys() ^ new.keys(), set())
    for name, item in old.items():
        expect(f"resourceVersion of {path}/{name}", version_of(new[name]), version_of(item))
        expect(f"{path}/{name}", new[name], item)


def populate(api: Api) -> dict[str, Any]:
    """Returns the list of each resource."""
    with ThreadPoolExecutor(8) as pool:
        created = list(pool.map(lambda number: api.create(CONFIG_MAPS, f"object-{number}"), range(OBJECTS)))
    # After an update, an object's resourceVersion differs from the revision that created it.
    for item in created[::50]:
        api.expect(200, "PUT", f"{CONFIG_MAPS}/{name_of(item)}", {**item, "data": {"value": "updated"}})
    api.expect(200, "DELETE", f"{CONFIG_MAPS}/{name_of(api.create(CONFIG_MAPS, 'deleted'))}")
    lists = {path: api.expect(200, "GET", path) for path in (CONFIG_MAPS, *BUILT_IN)}
    expect("the number of ConfigMaps", len(lists[CONFIG_MAPS]["items"]), OBJECTS)
    return lists


def main(quorate: Path, etcd: Path) -> None:
    with network() as net:
        plane = ControlPlane(net)
        spec = plane.spec("etcd", etcd)
        spec.command = [word for word in spec.command if not word.startswith(NEWER_FLAGS)]
        process = plane.start_etcd(spec)
        with plane.api_server() as api:
            before = populate(api)
        snapshot, data = net.folder / "etcd.db", net.folder / "imported"
        expect("exit status of etcdctl snapshot save", plane.etcdctl("snapshot", "save", snapshot), 0)
        process.stop()
        print(f"wrote {OBJECTS} objects to {output(etcd, '--version').splitlines()[0]}", flush=True)

        spec = plane.spec("etcd", quorate)
        refused = net.start(spec, net.own_host)
        expect("exit status of quorate on etcd's directory", refused.wait(), 1)
        expect("it names the import command", "quorate restore" in refused.log.read_text(), True)

        output(quorate, "restore", snapshot, "--data", data)
        spec.volumes["/var/lib/etcd"] = data
        process = plane.start_etcd(spec, "startupProbe", "livenessProbe", "readinessProbe")
        print(f"quorate serves the snapshot with kubeadm's {len(spec.command) - 1} flags", flush=True)
        expect("exit status without a client certificate", plane.etcdctl("get", "a", certificate=False), 1)
        with plane.api_server() as api:
            for path, listed in before.items():
                expect_unchanged(path, listed, api.expect(200, "GET", path))
            count = sum(len(listed["items"]) for listed in before.values())
            print(f"all {count} objects have their old resourceVersion and content", flush=True)
            check_crud(api, CONFIG_MAPS)
            old = version_of(before[CONFIG_MAPS])
            expect(
                "a new version is above the old ones", version_of(api.create(CONFIG_MAPS, "new")) > old, True
            )
            exact = api.expect(200, "GET", CONFIG_MAPS, resourceVersion=old, resourceVersionMatch="Exact")
            expect_unchanged(CONFIG_MAPS, before[CONFIG_MAPS], exact)
        expect("exit status of quorate", process.stop(), 0)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(locate(sys.argv[1]), locate(sys.argv[2]))
