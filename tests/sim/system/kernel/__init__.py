"""A deterministic operating system in one Python process, on which the product's entry points run unmodified.

| Module | Replaces |
| --- | --- |
| `scheduler` | Time, machines, processes and threads. A thread is a greenlet, and runs until it blocks. |
| `threads` | Locks, conditions, queues and `threading.Thread` |
| `sockets`, `network` | TCP, UDP and Unix sockets, and the paths between machines |
| `event_loop` | The selector under asyncio's own event loop, and signals |
| `disks` | The duration of syncs, file locks, and what a power loss leaves of real files |
| `entropy` | Random bytes, keys, signatures, and hashes that depend on addresses |
| `module_state` | The memory that each process would have to itself: the variables of the product's modules |

`install.py` puts them in place. That cannot be undone, so only `python -m tests.sim.system` imports it.
"""
