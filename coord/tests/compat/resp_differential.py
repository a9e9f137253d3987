"""Sends the same random commands to Redis and quorate, in RESP2 and RESP3, and compares the replies.

Usage: .ci/resp [SEED...]

Even seeds use RESP2 and odd ones RESP3. Each comment that starts with "Rule:" is a difference listed in
docs/streams.md.
"""

import random
import re
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing

from harness import running
from resp_servers import Connection, Redis, Reply, Streams

STEPS = 800
STREAMS, GROUPS, CONSUMERS = ["a", "ab", "c[1]"], ["g", "h"], ["ann", "bob", "eve"]
HOUR_MS = 3_600_000
MAX_ID = f"{2**64 - 1}-{2**64 - 1}"

# Rule: quorate checks all arguments before it looks up a stream or group. Commands with mistakes therefore
# use the stream `fixed` and the group `g`, which exist. One argument after the bar is dropped or replaced.
TEMPLATES = """
XADD fixed | NOMKSTREAM MAXLEN = 9999 LIMIT 5 0-0 f v
XADD fixed MAXLEN ~ 9999 | LIMIT 5 0-0 f v
XADD fixed | KEEPREF MINID = 0 1-* f v
XADD fixed | IDMP p k IDMPAUTO q 1 f v
XTRIM fixed | MAXLEN 9999 LIMIT 5
XTRIM fixed MAXLEN ~ 9999 | LIMIT 5
XRANGE fixed | (0 + COUNT 2
XREVRANGE fixed | (9-1 - COUNT 2
XREAD | COUNT 2 STREAMS fixed 0
XREAD | BLOCK -1 NOACK STREAMS fixed 0
XREADGROUP GROUP g ann | COUNT 2 NOACK BLOCK
XDEL fixed | 70 80-1
XDELEX fixed | ACKED IDS 2 70 80-1
XACKDEL fixed g | IDS 2 70 80-1 DELREF
EXPIRE none | 100 XX GT
PEXPIRE none | 100 NX LT
XSETID fixed | 0 ENTRIESADDED 5 MAXDELETEDID 0
XACK fixed g | 1 2-0
XPENDING fixed g | IDLE 0 - + 5 ann
XCLAIM fixed g ann | 0 1-0 IDLE 0 RETRYCOUNT 2 LASTID 0 FORCE JUSTID
XAUTOCLAIM fixed g ann | 0 - COUNT 2 JUSTID
XGROUP CREATE fixed g | 0 MKSTREAM ENTRIESREAD 1
XGROUP SETID fixed g | $ ENTRIESREAD 1
XINFO STREAM fixed | FULL COUNT 2
XCFGSET fixed | IDMP-DURATION 500 IDMP-MAXSIZE 7
PING | a b
ECHO | a
CLIENT SETINFO | lib-name x
CLIENT SETNAME | x
XLEN fixed | x
""".strip().splitlines()
MISTAKES = ["x", "-1", "-2", "0", "", "1-", "1-x", "-", "+", "(", "(0-0", f"({MAX_ID}", "01", "9" * 20, "a\r\nb"]
MISTAKES += ["LIMIT", "COUNT", "MAXLEN", "IDLE", ">"]
FIXED = ["EXEC", "DISCARD", "SELECT 0", "SELECT 99", "SELECT x", "HELLO 4", "HELLO x", "HELLO 2 x", "XGROUP", "XINFO x"]
FIXED += ["CLIENT GETNAME", "SCAN x", "SCAN 0 COUNT 0", "SCAN 0 MATCH", "SCAN 0 COUNT 99 TYPE hash", "AUTH a b c"]
FIXED += ["XREAD STREAMS a b 0", "XREADGROUP GROUP g c STREAMS a b 0", "XREADGROUP COUNT 1 NOACK STREAMS a 0"]


class Commands:
    """Generates commands. Streams other than `auto` have explicit ids, so their replies are exactly equal."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.ms = 1
        self.expiries: set[str] = set()

    def pick(self, *choices: object) -> str:
        return str(self.random.choice(choices))

    def maybe(self, text: str, chance: float = 0.3) -> str:
        return text if self.random.random() < chance else ""

    def id(self) -> str:
        return f"{max(0, self.ms - self.random.randrange(12))}{self.pick('', '', '-0', '-0', '-1')}"

    def ids(self) -> str:
        return " ".join(self.id() for _ in range(self.random.randint(1, 5)))

    def bound(self, extreme: str) -> str:
        return self.pick(extreme, extreme, self.id(), "(" + self.id())

    def count(self) -> str:
        return self.maybe(f"COUNT {self.pick(0, 1, 2, 3, 50, -1)}", 0.6)

    def trim(self) -> str:
        # Rule: `~` trims exactly.
        return self.pick(f"MAXLEN {self.pick('', '=')} {self.random.randrange(15)}", f"MINID {self.id()}")

    def fields(self) -> str:
        return self.pick("f 1", "f 2", "f 1 g \xff", "g \xff f 1", "f 1 g 2 h 3")

    def add(self, stream: str) -> str:
        self.ms += self.random.randrange(2)
        entry = self.pick(self.ms, f"{self.ms}-*", f"{self.ms}-*", self.id())
        return f"XADD {stream} {self.maybe('NOMKSTREAM', 0.1)} {self.maybe(self.trim(), 0.1)} {entry} {self.fields()}"

    def read(self, head: str, position: Callable[[], str]) -> str:
        streams = self.random.sample(STREAMS, self.random.choice([1, 1, 2]))
        positions = [position() for _ in streams]
        return f"{head} {self.count()} {self.maybe('BLOCK 1', 0.1)} STREAMS {' '.join(streams + positions)}"

    def claim(self, target: str) -> str:
        idle = f"{target} {self.pick(0, 0, HOUR_MS)}"
        options = [f"IDLE {HOUR_MS * 3 // 2}", "TIME 1", "RETRYCOUNT 7", "FORCE", "JUSTID", f"LASTID {self.id()}"]
        claim = self.pick(
            f"XCLAIM {idle} {self.ids()} {' '.join(self.maybe(option, 0.25) for option in options)}",
            f"XAUTOCLAIM {idle} {self.bound('-')} {self.maybe('COUNT ' + self.pick(1, 2))} {self.maybe('JUSTID')}",
        )
        # Rule: a claim that finds nothing does not create its consumer.
        return f"XGROUP CREATECONSUMER {target}; {claim}"

    def discard(self, head: str) -> str:
        ids = self.ids()
        return f"{head} {self.pick('', 'KEEPREF', 'DELREF', 'ACKED', 'ACKED')} IDS {len(ids.split())} {ids}"

    def expire(self, stream: str) -> str:
        # The same time twice in one millisecond would be neither greater nor less.
        seconds = self.pick(*[self.random.randrange(1, 50) * 3600 + 1800] * 9, 0)
        conditions = ["", "NX", "XX"] + (["GT", "LT", "XX LT"] if seconds not in self.expiries else [])
        self.expiries.add(seconds)
        return f"{self.pick(f'EXPIRE {stream} {seconds}', f'PEXPIRE {stream} {int(seconds) * 1000}')} {self.pick(*conditions)}"

    def mistake(self) -> list[str]:
        head, tail = (part.split() for part in self.pick(*TEMPLATES).split("|"))
        at = self.random.randrange(len(tail))
        tail[at : at + 1] = self.random.choice([[], *([word] for word in MISTAKES)])
        return head + tail

    def next(self) -> list[list[str]]:
        if self.random.random() < 0.15:
            return [self.mistake()]
        pick, maybe = self.pick, self.maybe
        s, g, c = pick(*STREAMS), pick(*GROUPS), pick(*CONSUMERS)
        pending = f"{maybe(f'IDLE {HOUR_MS}')} {self.bound('-')} {self.bound('+')} {pick(0, 2, 50)} {maybe(c)}"
        producer = pick(f"IDMP {c} {self.random.randrange(5)}", f"IDMPAUTO {c}", "")
        choices = [
            (25, self.add(s)),
            (4, f"XRANGE {s} {self.bound('-')} {self.bound('+')} {self.count()}"),
            (4, f"XREVRANGE {s} {self.bound('+')} {self.bound('-')} {self.count()}"),
            (5, self.read("XREAD", lambda: pick("$", "+", "0", self.id()))),
            (14, self.read(f"XREADGROUP GROUP {g} {c} {maybe('NOACK', 0.1)}", lambda: pick(">", ">", 0, self.id()))),
            (4, f"XACK {s} {g} {self.ids()}"),
            (10, self.claim(f"{s} {g} {c}")),
            (6, f"XPENDING {s} {g} {maybe(pending, 0.7)}"),
            (4, pick(f"XDEL {s} {self.ids()}", f"XTRIM {s} {self.trim()}")),
            (5, self.discard(pick(f"XDELEX {s}", f"XACKDEL {s} {g}", f"XACKDEL {s} {g}"))),
            (3, pick(self.expire(s), self.expire(s), f"PERSIST {s}", f"TTL {s}", f"PTTL {s}")),
            (1, f"XSETID {s} {self.id()} {maybe('ENTRIESADDED ' + pick(2, 900))} {maybe('MAXDELETEDID ' + self.id())}"),
            (5, f"XGROUP CREATE {s} {g} {pick('$', 0, self.id())} {maybe('MKSTREAM')}"),
            (2, f"XGROUP SETID {s} {g} {pick('$', '-', self.id())}"),
            (1, pick(f"XGROUP DESTROY {s} {g}", *[f"XGROUP DELCONSUMER {s} {g} {c}"] * 3)),
            (3, f"XINFO STREAM {pick(s, s, 'auto')} {maybe('FULL ' + self.count(), 0.5)}"),
            (3, pick(f"XINFO GROUPS {s}", f"XINFO CONSUMERS {s} {g}")),
            (2, pick(f"XLEN {s}", f"TYPE {s}", f"EXISTS {s} {s} none")),
            (1, f"SCAN 0 COUNT 999 MATCH {pick('*', 'a*', '?', '*b', '[a-b]*', '[^a]*', 'c[[]1]', '*[0-9]?', 'a**o')}"),
            (0.3, f"DEL {s} none"),
            (5, f"XADD auto {producer} {maybe('MAXLEN 5')} * {self.fields()}"),
        ]
        [text] = self.random.choices([text for _, text in choices], [weight for weight, _ in choices])
        return [command.split() for command in text.split(";")]

    def pipeline(self) -> list[list[str]]:
        if self.random.random() < 0.03:
            return [self.pick(*FIXED).split()]
        commands = [command for _ in range(self.random.randint(1, 5)) for command in self.next()]
        # Rule: CLIENT is not allowed in a transaction.
        if self.random.random() < 0.15 and all(command[0] != "CLIENT" for command in commands):
            return [["MULTI"], *commands, [self.pick("EXEC", "EXEC", "EXEC", "DISCARD")]]
        return commands


class Server:
    def __init__(self, connection: Connection, protocol: int) -> None:
        self.connection = connection
        self.generated_ids: dict[str, str] = {}
        connection.ask(f"HELLO {protocol}")

    def run(self, commands: list[list[str]]) -> list[Reply]:
        self.connection.send(*commands)
        replies = [self.connection.receive() for _ in commands]
        if commands[0] == ["MULTI"] and replies[-1][0] == "*":
            return [*replies[:-1], *map(self.normalize, commands[1:], replies[-1][1])]
        return list(map(self.normalize, commands, replies))

    def normalize(self, command: list[str], reply: Reply) -> Reply:
        kind, content = reply
        if command[0] == "SCAN" and kind == "*":
            content[1][1].sort()
        if command[0] in ("TTL", "PTTL") and kind == ":" and content >= 0:
            return hours(content * (1000 if command[0] == "TTL" else 1))
        if command[0] == "XPENDING" and len(command) > 3 and kind == "*":
            for _, entry in content:
                entry[2] = hours(entry[2][1])
        return self.without_time(reply, command[0] == "XINFO")

    def without_time(self, reply: Reply, is_info: bool) -> Reply:
        kind, content = reply
        if kind == "$" and re.fullmatch(r"\d{13}-\d+", content or ""):
            return kind, self.generated_ids.setdefault(content, f"generated id {len(self.generated_ids)}")
        if kind == ":" and content > 10**12:
            return hours(int(time.time() * 1000) - content)
        if not isinstance(content, list):
            return reply
        items = [self.without_time(item, is_info) for item in content]
        for at, (_, name) in enumerate(items[:-1] if is_info else []):
            if name in ("idle", "inactive") and items[at + 1] != (":", -1):
                items[at + 1] = hours(items[at + 1][1])
            # Rule: there is no radix tree, and the lag is exact. `check_lag` covers it.
            if name in ("radix-tree-keys", "radix-tree-nodes", "entries-read", "lag"):
                items[at + 1] = ("ignored", None)
        return kind, items


def hours(ms: int) -> Reply:
    """Rounds a duration down. Decades, which come from `XCLAIM TIME 1`, are all equal."""
    return "hours", min(max(ms, 0) // HOUR_MS, 100)


def check_lag(redis: Connection, quorate: Connection) -> None:
    for stream in STREAMS:
        kind, groups = quorate.ask(f"XINFO GROUPS {stream}")
        for _, group in groups if kind == "*" else []:
            info = {name: value for (_, name), (_, value) in zip(group[::2], group[1::2])}
            unread = redis.ask(f"XRANGE {stream} ({info['last-delivered-id']} +")[1]
            if info["lag"] != len(unread):
                sys.exit(f"FAILED: {len(unread)} entries of {stream} are unread, but the group is {info}")


def run(seed: int, protocol: int, redis: Connection, quorate: Connection) -> None:
    servers, commands, count = (Server(redis, protocol), Server(quorate, protocol)), Commands(seed), 0
    setup = [f"DEL fixed auto {' '.join(STREAMS)}", "XGROUP CREATE fixed g $ MKSTREAM", "XADD fixed 1 f v"]
    setup += ["XGROUP CREATECONSUMER fixed g ann", "XADD auto * f v", "XCFGSET auto IDMP-DURATION 86400"]
    history: deque[list[str]] = deque(maxlen=20)
    for step in range(STEPS):
        pipeline = commands.pipeline() if step else [command.split() for command in setup]
        history.extend(pipeline)
        count += len(pipeline)
        theirs, ours = (server.run(pipeline) for server in servers)
        if theirs != ours:
            at = next((at for at, pair in enumerate(zip(theirs, ours)) if pair[0] != pair[1]), -1)
            print("Latest commands, oldest first:", *history, sep="\n  ", file=sys.stderr)
            sys.exit(
                f"FAILED: seed {seed}, RESP{protocol}, step {step}: reply {at} of the last {len(pipeline)} commands\n"
                f"  Redis:   {theirs[at]}\n  quorate: {ours[at]}\nRepeat it with: .ci/resp {seed}"
            )
        if step % 20 == 0:
            check_lag(redis, quorate)
    print(f"seed {seed}: the replies to {count} commands match Redis in RESP{protocol}", flush=True)


def main(program: str, seeds: list[int]) -> None:
    with running(Redis, "redis-server", 1) as theirs, running(Streams, program, 1) as ours:
        for seed in seeds:
            with closing(Connection(theirs.ports[0])) as redis, closing(Connection(ours.resp_port(0))) as quorate:
                run(seed, 2 + seed % 2, redis, quorate)


if __name__ == "__main__":
    if len(sys.argv) < 3 or not all(seed.isdecimal() for seed in sys.argv[2:]):
        sys.exit(__doc__)
    main(sys.argv[1], [int(seed) for seed in sys.argv[2:]])
