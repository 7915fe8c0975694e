"""Runs inside the release that is being archived, as its `sitecustomize` and as a program. It works with every release.

In a server process, it handles three signals. As a program, it applies the commands on its standard input with the
release's state machine.
"""

import asyncio
import gc
import hashlib
import os
import signal
import sys

import msgpack

#: Takes a Raft snapshot.
SNAPSHOT_SIGNAL = signal.SIGRTMIN
#: Writes the state to a file in `$STORED_STATES`, and stops the process.
STATE_SIGNAL = signal.SIGRTMIN + 1
#: Signs the audit log's new segments, which a server otherwise does once a minute.
SEAL_SIGNAL = signal.SIGRTMIN + 2


def describe(store):
    """Return a store's index, history checksum and rows. The deduplication table can be large, so it is a digest."""
    clients = [(name, one.first, one.used, sorted(one.results.items())) for name, one in store.clients.rows.items()]
    return {
        "index": store.index,
        "history": store.history,
        "rows": {table.name: dict(table.rows) for table in store.tables.all if table.rows},
        "clients": hashlib.sha256(msgpack.packb(clients)).hexdigest(),
    }


def install():
    for number, action in ((SNAPSHOT_SIGNAL, _take_snapshot), (STATE_SIGNAL, _write_state), (SEAL_SIGNAL, _seal)):
        signal.signal(number, lambda *_, action=action: asyncio.get_running_loop().call_soon_threadsafe(action))


def _take_snapshot():
    """Take a snapshot, and keep less of the log before it than the usual 21 MB."""
    snapshots = _instances("Snapshots")[0]
    snapshots._limits = type(snapshots._limits)(log_bytes_max=300_000)
    snapshots.take()


def _write_state():
    store = max(_instances("Store"), key=lambda one: one.index)
    path = os.path.join(os.environ["STORED_STATES"], str(os.getpid()))
    with open(path + ".new", "wb") as file:
        file.write(msgpack.packb(describe(store)))
    os.rename(path + ".new", path)
    os.kill(os.getpid(), signal.SIGSTOP)


def _seal():
    _instances("Trail")[0].seal()


def _instances(name):
    gc.unfreeze()
    found = (one for one in gc.get_objects() if type(one).__name__ == name)
    return [one for one in found if type(one).__module__.startswith("rostra.server.")]


def serve():
    """Answer each request, which is a verb and its argument, with one msgpack value."""
    from rostra.server.state.store import Store

    store = Store()
    for verb, argument in msgpack.Unpacker(sys.stdin.buffer.raw, read_size=1 << 16):
        if verb == "apply":
            reply = _apply(store, argument)
        elif verb == "capture":
            reply = [chunk for chunk in store.capture() if chunk]
        else:
            reply = describe(store)
            store = Store()
        sys.stdout.buffer.write(msgpack.packb(reply))
        sys.stdout.buffer.flush()


def _apply(store, entry):
    """Return the entry's result, or None if the release does not know its command or one of its fields."""
    results = []
    try:
        while not results:
            results = store.apply_all((entry,))[0]
    except Exception as error:
        if type(error).__name__ != "UnknownEntry":
            raise
        return None
    return results[0]


if __name__ == "__main__":
    serve()
elif __name__ == "sitecustomize":
    install()
