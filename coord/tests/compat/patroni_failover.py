"""Patroni fails over PostgreSQL through quorate's JSON gateway. Usage: patroni_failover.py BIN QUORATE

BIN has patroni and patronictl. PostgreSQL refuses to run as root, so root runs them as the user postgres.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from harness import Quorate, expect, fetch, free_ports, running, wait_until

USER = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}


def postgres_programs():
    """Debian leaves the server's programs off PATH."""
    if program := shutil.which("pg_controldata"):
        return Path(program).resolve().parent
    return max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))


class Database:
    def __init__(self, name, programs, cluster):
        self.port, self.home = free_ports(1), cluster.folder / name
        self.home.mkdir()
        if USER:
            shutil.chown(self.home, "postgres")
        api, address = f"127.0.0.1:{self.port + 1}", f"127.0.0.1:{self.port}"
        settings = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": cluster.endpoints},
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 5},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}],
                "pg_hba": [f"host {database} all 127.0.0.1/32 trust" for database in ("all", "replication")],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": self.home / "data",
                "bin_dir": postgres_programs(),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": self.home, "shared_buffers": "16MB", "fsync": "off"},
            },
        }
        self.settings = self.home / "patroni.yml"
        self.settings.write_text(json.dumps(settings, default=str))
        environment = os.environ | {"HOME": str(self.home)}
        self.process = cluster.run([programs / "patroni", self.settings], cwd=self.home, env=environment, **USER)

    def is_primary(self):
        return fetch(self.port + 1, "GET", "/primary") is not None

    def query(self, sql):
        command = ["psql", "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-Atc", sql]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.stdout.strip() if done.returncode == 0 else None

    def close(self):
        """Kills Patroni, and then PostgreSQL, which it has started as a daemon."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
            with suppress(FileNotFoundError, ProcessLookupError):
                os.kill(int((self.home / "data" / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)


def main(programs, quorate):
    with running(Quorate, quorate, 3) as cluster, ExitStack() as stack:
        cluster.folder.chmod(0o755)
        one = stack.enter_context(closing(Database("one", programs, cluster)))
        wait_until("the first database is the primary", one.is_primary)
        two = stack.enter_context(closing(Database("two", programs, cluster)))
        wait_until("the table exists", lambda: one.query("create table kept (n int); insert into kept values (42)"))
        wait_until("the second database has the row", lambda: two.query("select n from kept") == "42")
        members = json.loads(subprocess.check_output([programs / "patronictl", "-c", one.settings, "list", "-f", "json"]))
        expect("the roles", {member["Member"]: member["Role"] for member in members}, {"one": "Leader", "two": "Replica"})

        one.close()
        seconds = wait_until("the second database is the primary", two.is_primary, limit=120)
        wait_until("it accepts a write", lambda: two.query("insert into kept values (43)"))
        expect("the sum of both rows", two.query("select sum(n) from kept"), "85")
    print(f"Patroni failed over in {seconds:.0f} s, with a lease of 20 s")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
