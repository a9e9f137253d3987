"""Random requests for the differential test. Most are valid, and some have odd arguments."""

import random
from collections.abc import Iterator
from typing import Any

from etcd_api import pb

# Rule: etcd's sort is stable only up to 12 keys, and the test adds one key of its own.
KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"ab", b"b", b"b/1", b"c", b"\xff", b"\xff\xff"]
VALUES = [b"", b"0", b"1", b"10", b"\xff\0"]
LEASES = [1, 2, 3, -1, 2**63 - 1]
TO_THE_END = b"\0"
MAX_TTL = 9_000_000_000
MAX_TXN_OPS = 128


def operations(txn: Any) -> Iterator[Any]:
    """Yields the operations of both branches, including those of nested transactions."""
    for op in [*txn.success, *txn.failure]:
        yield op
        yield from operations(op.request_txn)


def may_delete_and_put(txn: Any) -> bool:
    """Returns whether a key that the transaction puts is in a range that it deletes."""
    puts = [op.request_put.key for op in operations(txn) if op.HasField("request_put")]
    deletes = [op.request_delete_range for op in operations(txn) if op.HasField("request_delete_range")]
    return any(
        key == delete.key or (key > delete.key and (delete.range_end == TO_THE_END or key < delete.range_end))
        for key in puts
        for delete in deletes
    )


class Requests:
    """The caller keeps `revision` and `compacted` current, so that requests cluster around them."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.revision = 1
        self.compacted = 0

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def key(self) -> bytes:
        return b"" if self.chance(0.01) else self.pick(*KEYS)

    def keys(self, range_probability: float) -> dict[str, bytes]:
        key = self.key()
        if not self.chance(range_probability):
            return {"key": key}
        if self.chance(0.2):
            return {"key": b"\0", "range_end": TO_THE_END}
        end = self.pick(TO_THE_END, *KEYS)
        if end != TO_THE_END and end < key and self.chance(0.8):
            key, end = end, key
        return {"key": key, "range_end": end}

    def some_revision(self, probability: float = 1) -> int:
        """Returns a revision with the given probability, and otherwise 0."""
        if not self.chance(probability):
            return 0
        if self.chance(0.1):
            return self.pick(-(2**63), -2, -1, 0, 1, 2**63 - 1)
        if self.chance(0.3):
            return self.compacted + self.pick(-1, 0, 0, 1)
        return self.revision + self.random.randint(-12, 2)

    def lease(self) -> int:
        return self.pick(0, 99) if self.chance(0.1) else self.pick(*LEASES)

    def range(self) -> Any:
        return pb.RangeRequest(
            **self.keys(0.7),
            limit=self.pick(0, 0, 0, 1, 2, 3, -1, 2**63 - 1),
            revision=self.some_revision(0.3),
            # Rule: the sort order and target are always known enum values.
            sort_order=self.pick(0, 0, 1, 2),
            sort_target=self.pick(0, 0, 1, 2, 3, 4),
            serializable=self.chance(0.3),
            keys_only=self.chance(0.2),
            count_only=self.chance(0.1),
            min_mod_revision=self.some_revision(0.1),
            max_mod_revision=self.some_revision(0.1),
            min_create_revision=self.some_revision(0.1),
            max_create_revision=self.some_revision(0.1),
        )

    def put(self) -> Any:
        put = pb.PutRequest(
            key=self.key(),
            prev_kv=self.chance(0.5),
            ignore_value=self.chance(0.07),
            ignore_lease=self.chance(0.07),
        )
        if not put.ignore_value or self.chance(0.2):
            put.value = self.pick(*VALUES)
        if self.chance(0.25):
            put.lease = self.lease()
        return put

    def delete_range(self) -> Any:
        return pb.DeleteRangeRequest(**self.keys(0.25), prev_kv=self.chance(0.5))

    def compare(self) -> Any:
        operands = [
            {"version": self.pick(-1, 0, 1, 2, 3)},
            {"create_revision": self.some_revision(0.6)},
            {"mod_revision": self.some_revision(0.6)},
            {"value": self.pick(*VALUES)},
            {"lease": self.pick(0, self.lease())},
        ]
        # Rule: the target and the result are always known enum values.
        target, result = self.random.randrange(5), self.random.randrange(4)
        operand = self.pick({}, *operands) if self.chance(0.1) else operands[target]
        return pb.Compare(**self.keys(0.2), target=target, result=result, **operand)

    def operation(self, depth: int) -> Any:
        if self.chance(0.003):
            return pb.RequestOp()
        if depth < 2 and self.chance(0.15):
            return pb.RequestOp(request_txn=self.branches(depth + 1))
        kind = self.pick("range", "range", "put", "put", "put", "delete_range")
        return pb.RequestOp(**{f"request_{kind}": getattr(self, kind)()})

    def branches(self, depth: int) -> Any:
        return pb.TxnRequest(
            compare=[self.compare() for _ in range(self.pick(0, 1, 1, 2))],
            success=[self.operation(depth) for _ in range(self.pick(0, 1, 2, 3))],
            failure=[self.operation(depth) for _ in range(self.pick(0, 1, 2))],
        )

    def txn(self) -> Any:
        if self.chance(0.01):
            # Rule: only flat transactions approach the limit on operations.
            read = pb.RequestOp(request_range=pb.RangeRequest(key=self.key()))
            return pb.TxnRequest(success=[read] * (MAX_TXN_OPS + self.pick(0, 1)))
        if self.chance(0.05):
            return self.rewrite()
        txn = self.branches(0)
        # Rule: etcd crashes on a put that keeps the value or lease of a key deleted in this way.
        if any(op.request_delete_range.range_end == TO_THE_END for op in operations(txn)):
            for op in operations(txn):
                if op.HasField("request_put"):
                    op.request_put.ignore_value = op.request_put.ignore_lease = False
        return txn

    def rewrite(self) -> Any:
        """Deletes and puts one key in the same revision, which etcd allows for a range without an end."""
        key = self.pick(*KEYS)
        ops = [
            {"request_delete_range": {"key": key, "range_end": TO_THE_END, "prev_kv": True}},
            {"request_put": {"key": key, "value": self.pick(*VALUES), "prev_kv": True}},
            {"request_range": {"key": key}},
        ]
        return pb.TxnRequest(success=self.random.sample(ops, len(ops)))

    def compaction(self) -> Any:
        # Without `physical`, what etcd still returns depends on the progress of a background task.
        return pb.CompactionRequest(revision=self.some_revision(), physical=True)

    def lease_grant(self) -> Any:
        ttl = self.pick(-1, 0, 1, 2, MAX_TTL, MAX_TTL + 1) if self.chance(0.3) else self.pick(3600, 86400)
        return pb.LeaseGrantRequest(ID=self.pick(0, *LEASES), TTL=ttl)

    def watch_id(self) -> int:
        return self.pick(1, 2, 3, 50, -7)

    def watch(self) -> Any:
        return pb.WatchCreateRequest(
            **self.keys(0.7),
            start_revision=self.revision + 20 if self.chance(0.1) else self.some_revision(0.5),
            progress_notify=self.chance(0.2),
            filters=self.pick([], [], [], [], [0], [1], [0, 1], [1, 1], [7]),
            prev_kv=self.chance(0.6),
            watch_id=self.watch_id() if self.chance(0.3) else 0,
            fragment=self.chance(0.2),
        )
