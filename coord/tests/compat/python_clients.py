"""Runs a Python client of etcd through each of three nodes. Usage: python_clients.py etcd3|aetcd QUORATE

The two clients need different versions of protobuf, so each has its own environment.
"""

import asyncio
import importlib
import sys
import threading

from harness import Quorate, running, wait_until


def etcd3_transactions(client, key):
    client.put(key, "one")
    value, meta = client.get(key)
    assert (value, meta.version, meta.mod_revision) == (b"one", 1, meta.create_revision)
    assert client.get("missing") == (None, None)

    op = client.transactions
    unchanged = [op.value(key) == "one", op.version(key) == 1, op.mod(key) < meta.mod_revision + 1]
    done, replies = client.transaction(unchanged, [op.put(key, "two"), op.get(key)], [op.put(key, "never")])
    assert done and replies[1][0][0] == b"two", replies
    done, replies = client.transaction([op.create(key) == 0], [op.put(key, "never")], [op.get(key), op.delete(key)])
    assert not done and replies[0][0][0] == b"two", replies
    assert client.get(key) == (None, None)

    assert client.put_if_not_exists(key, "three") and not client.put_if_not_exists(key, "never")
    assert client.replace(key, "three", "four") and not client.replace(key, "three", "never")
    assert client.delete(key) and not client.delete(key)


def etcd3_ranges_and_watches(client, prefix):
    pairs = [(str(n).encode(), f"{prefix}{n}".encode()) for n in range(5)]
    revisions = [client.put(key, value).header.revision for value, key in pairs]
    found = client.get_prefix(prefix, sort_order="descend", sort_target="key")
    assert [(value, meta.key) for value, meta in found] == pairs[::-1]

    events, cancel = client.watch_prefix(prefix, start_revision=revisions[0])
    assert client.delete_prefix(prefix).deleted == 5
    seen = [(type(event).__name__, event.key) for _, event in zip(range(10), events)]
    cancel()
    assert seen == [(kind, key) for kind in ("PutEvent", "DeleteEvent") for _, key in pairs], seen


def etcd3_leases(client, key):
    kept_key, short_key, deleted = f"{key}/kept", f"{key}/short", threading.Event()

    def on_events(response):
        if any(type(event).__name__ == "DeleteEvent" for event in response.events):
            deleted.set()

    watch = client.add_watch_callback(short_key, on_events)
    kept = client.lease(2)
    client.put(kept_key, "", kept)
    client.put(short_key, "", client.lease(2))
    wait_until("the other lease expires", lambda: kept.refresh() and deleted.is_set(), limit=20)
    assert client.get(short_key) == (None, None)
    assert client.get(kept_key)[0] == b"" and kept.remaining_ttl >= 0 and list(kept.keys) == [kept_key.encode()]
    kept.revoke()
    assert client.get(kept_key) == (None, None)
    client.cancel_watch(watch)

    with client.lock(key, ttl=20) as lock:
        assert lock.is_acquired()
    assert client.lock(key, ttl=20).acquire(timeout=5)


def check_etcd3(etcd3, port):
    client = etcd3.client(host="127.0.0.1", port=port, timeout=10)
    etcd3_transactions(client, f"{port}/key")
    etcd3_ranges_and_watches(client, f"{port}/range/")
    etcd3_leases(client, f"{port}/lease")
    status = client.status()
    assert status.leader is not None and status.raft_term > 0 and status.version.startswith("3."), vars(status)
    assert len(list(client.members)) == 3


async def check_aetcd(aetcd, port):
    key, child, leased = (f"{port}{suffix}".encode() for suffix in ("", "/child", "/leased"))
    async with asyncio.timeout(60), aetcd.Client(host="127.0.0.1", port=port, timeout=10) as client:
        await client.put(key, b"one")
        assert (await client.get(key)).value == b"one"

        watch = await client.watch_prefix(key)
        await client.put(child, b"two")
        await client.delete(child)
        events = aiter(watch)
        seen = [await anext(events), await anext(events)]
        assert [(event.kind, event.kv.key) for event in seen] == [("PUT", child), ("DELETE", child)]
        await watch.cancel()

        lease = await client.lease(60)
        await client.put(leased, b"", lease)
        await lease.refresh()
        assert await lease.remaining_ttl() > 50
        await lease.revoke()
        assert await client.get(leased) is None

        async with client.lock(key + b"/lock", ttl=20) as lock:
            assert await lock.is_acquired()
        op = client.transactions
        done, _ = await client.transaction([op.value(key) == b"one"], [op.delete(key)], [])
        assert done and await client.get(key) is None


def main(name, program):
    library = importlib.import_module(name)
    with running(Quorate, program, 3) as cluster:
        for port in cluster.ports:
            if name == "etcd3":
                check_etcd3(library, port)
            else:
                asyncio.run(check_aetcd(library, port))
        assert cluster.stop() == [0, 0, 0]
    print(f"{name} works through every node")


if __name__ == "__main__":
    main(*sys.argv[1:])
