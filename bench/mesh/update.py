"""Measure how soon the built-in proxy uses a change of a service with 1,000 instances.

    python -m bench.mesh.update [--instances 1000] [--rounds 20]

The cluster has one server and one client agent, on which the sidecar of `web` has an upstream to `api`. Each instance
of `api` is a listener of this program, and one has nearly all the weight. A round moves that instance to a new port,
and is timed from the write until the sidecar dials that port. To measure another build, set ROSTRA_BIN to its `rostra`.
"""

import resource
import socket
import struct
import sys
import time
from contextlib import ExitStack, suppress

from bench.processes import Fleet, Node, Verdicts, eventually, guarded, median, parser

UPSTREAM = 9191
WEIGHT_MAX = 65535
#: The interval between two calls through the sidecar, which is the resolution of the result.
CALL_EVERY_S = 0.002
#: The pause before a round, so that only the round's change is in flight.
REST_S = 0.5
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def register_instance(server: Node, number: int, listener: socket.socket, weight: int) -> None:
    host, port = listener.getsockname()
    service = {
        "Service": "api",
        "Port": port,
        "Weights": {"Passing": weight, "Warning": 1},
        "Connect": {"Native": True},
    }
    server.put("/v1/catalog/register", {"Node": f"host-{number}", "Address": host, "Service": service})


def register_web(agent: Node) -> None:
    upstream = {"DestinationName": "api", "LocalBindAddress": agent.address, "LocalBindPort": UPSTREAM}
    proxy = {"LocalServiceAddress": agent.address, "Upstreams": [upstream], "Config": {"engine": "builtin"}}
    web = {"Name": "web", "Port": 9090, "Connect": {"SidecarService": {"Proxy": proxy}}}
    agent.put("/v1/agent/service/register", web)


def is_dialed(agent: Node, listener: socket.socket) -> bool:
    """Call `api` through the sidecar, and return whether the sidecar has dialed `listener`. Raises OSError."""
    with socket.create_connection((agent.address, UPSTREAM), 2.0) as call, suppress(TimeoutError):
        call.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        listener.settimeout(CALL_EVERY_S)
        listener.accept()[0].close()
        return True
    return False


def move_once(server: Node, agent: Node, listener: socket.socket) -> float:
    """Move the heavy instance to `listener`. Return the milliseconds until the sidecar dials it."""
    time.sleep(REST_S)
    began = time.monotonic()
    register_instance(server, 0, listener, WEIGHT_MAX)
    eventually("the sidecar dials the new port", 60, lambda: is_dialed(agent, listener), every_s=0.0)
    return (time.monotonic() - began) * 1000


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--instances", type=int, default=1000)
    arguments.add_argument("--rounds", type=int, default=20)
    options = arguments.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    def run() -> int:
        fleet = Fleet(servers=1, keep=options.keep, prefix=options.network, first=41, log_level="warn")
        with ExitStack() as listeners, fleet:
            server = fleet["s1"]
            agent = fleet["c1"]

            def listen() -> socket.socket:
                return listeners.enter_context(socket.create_server((server.address, 0)))

            for number in range(options.instances):
                register_instance(server, number, listen(), 1)
            register_web(agent)
            move_once(server, agent, listen())  # this waits for the sidecar to start
            times_ms = [move_once(server, agent, listen()) for _ in range(options.rounds)]
            agent.tree()
        verdicts = Verdicts(f"A change of one of {options.instances} instances")
        verdicts.add("write to first dial, each", " ".join(f"{one:.0f}" for one in times_ms) + " ms")
        verdicts.add("write to first dial, median", f"{median(times_ms):.1f} ms")
        return verdicts.finish()

    return guarded(run, within_s=180 + 5 * options.rounds)


if __name__ == "__main__":
    sys.exit(main())
