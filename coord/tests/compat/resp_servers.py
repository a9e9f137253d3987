"""Servers that speak the Redis protocol, and a client that shows their replies exactly."""

import socket
from typing import Any

from harness import Cluster, Quorate, wait_until

TIMEOUT_SECONDS = 120

# A value's type byte and its content. The content of a nil is None, and that of a map is a flat list.
Reply = tuple[str, Any]


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.input = self.socket.makefile("rb")

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, *commands: list[str]) -> None:
        lines = []
        for command in commands:
            lines += [f"*{len(command)}", *(f"${len(word)}\r\n{word}" for word in command)]
        self.socket.sendall("".join(f"{line}\r\n" for line in lines).encode("latin-1"))

    def receive(self) -> Reply:
        line = self.input.readline().decode("latin-1")
        if not line:
            raise ConnectionError("the server closed the connection")
        kind, text = line[0], line[1:-2]
        if kind == "_" or (kind in "$*" and text == "-1"):
            return kind, None
        if kind in "$=":
            return kind, self.input.read(int(text) + 2)[:-2].decode("latin-1")
        if kind in "*%":
            return kind, [self.receive() for _ in range(int(text) * (2 if kind == "%" else 1))]
        return kind, int(text) if kind == ":" else text

    def ask(self, command: str) -> Reply:
        self.send(command.split())
        return self.receive()


def serves_streams(port: int) -> bool:
    try:
        connection = Connection(port)
    except OSError:
        return False
    try:
        return connection.ask("XLEN unused") == (":", 0)
    except OSError:
        return False
    finally:
        connection.close()


class Redis(Cluster):
    name = "redis-server"

    def command(self, node: int) -> list[Any]:
        address = ["--bind", "127.0.0.1", "--port", str(self.ports[node])]
        # A high frequency ends blocking reads on time.
        return [self.program, *address, "--dir", self.folder, "--save", "", "--hz", "200"]

    def answers(self, port: int) -> bool:
        return serves_streams(port)


class Streams(Quorate):
    """quorate with a Redis listener on each node."""

    def resp_port(self, node: int) -> int:
        return self.ports[node] + 2

    def command(self, node: int) -> list[Any]:
        address = f"127.0.0.1:{self.resp_port(node)}"
        return [*super().command(node), "--listen-resp", address, "--election-timeout", "2s"]

    def wait(self, node: int) -> None:
        super().wait(node)
        wait_until("streams are available", lambda: serves_streams(self.resp_port(node)))
