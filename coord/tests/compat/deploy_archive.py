"""An S3 server with TLS, to which the image and the chart archive."""

import json
import subprocess
from pathlib import Path

from harness import expect
from sandbox import OWN_ADDRESS, Network, Process, Spec, locate, output

ENDPOINT = f"https://{OWN_ADDRESS}:9000"
LOCATION = f"s3://backups/coord?endpoint={ENDPOINT}"
KEY_ID, SECRET = "test", "not-a-secret"


def start_bucket(net: Network) -> Path:
    """Starts MinIO with a bucket. Returns the certificate of its CA."""
    folder = net.directory("minio")
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
    output(*new, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt", cwd=folder)
    leaf = ["-addext", f"subjectAltName=IP:{OWN_ADDRESS}", "-addext", "basicConstraints=CA:FALSE"]
    leaf += ["-CA", "ca.crt", "-CAkey", "ca.key"]
    output(*new, *leaf, "-subj", "/CN=minio", "-keyout", "private.key", "-out", "public.crt", cwd=folder)

    command = ["/minio", "server", f"--address={OWN_ADDRESS}:9000", "--certs-dir=/home", "/home/data"]
    spec = Spec("minio", command, files={"/minio": locate("minio")}, volumes={"/home": folder})
    spec.environment = {"HOME": "/home", "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    spec.environment.update(MINIO_ROOT_USER=KEY_ID, MINIO_ROOT_PASSWORD=SECRET)
    net.start(spec, net.own_host)

    create = ["curl", "--silent", "--fail", "--noproxy", "*", "--cacert", str(folder / "ca.crt"), "--request", "PUT"]
    create += ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY_ID}:{SECRET}"]
    create += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", f"{ENDPOINT}/backups"]
    net.wait_until("the bucket is created", lambda: subprocess.run(create, check=False).returncode == 0)
    return folder / "ca.crt"


def secret_variables(quorate: Path) -> dict[str, str]:
    return {
        "QUORATE_ARCHIVE_KEY": output(quorate, "archive", "key"),
        "AWS_ACCESS_KEY_ID": KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


def expect_archived(net: Network, node: Process, write: str) -> None:
    """Waits until the archive has a `write`, and verifies it from the node's container."""
    net.wait_until("the write is archived", lambda: write in node.execute("quorate", "archive", "log", LOCATION).stdout)
    checked = node.execute("quorate", "archive", "check", "--json", LOCATION)
    expect("the archive is verified", json.loads(checked.stdout)["verified"], True)
