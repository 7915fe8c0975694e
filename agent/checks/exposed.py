"""`Expose.Checks`: run a service's HTTP and gRPC checks through listeners of its Envoy sidecar.

The agent can thus check an application that is reachable only through its proxy.
`agent/proxies/snapshots/envoy_snapshots.py` declares which checks an Envoy exposes, and
`agent/registration/check_runner.py` looks up where to send each probe. Checks over TLS are not exposed, and connect
directly.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace

from rostra.agent.checks import url
from rostra.agent.checks.dial import port_number, split_address
from rostra.agent.checks.spec import CheckSpec
from rostra.wire.values.address import host_port

_GRPC_HEALTH = "/grpc.health.v1.Health/Check"


class ExposedChecks:
    """Assigns each exposed check a listener port from the range `ports`.

    A check keeps its port for as long as its ID is in `registered`.
    """

    def __init__(
        self, ports: tuple[int, int], registered: Container[str], is_taken: Callable[[str, int], bool]
    ) -> None:
        self._range = range(max(ports[0], 1), ports[1] + 1)
        self._registered = registered
        self._is_taken = is_taken
        self._ports: dict[str, int] = {}  # by check ID
        #: By proxy: its host, and the checks that it exposes. A reconnecting Envoy briefly has two entries.
        self._served: dict[object, tuple[str, set[str]]] = {}

    def expose(
        self,
        proxy: object,
        host: str,
        specs: Iterable[CheckSpec],
        reserved: Container[int],
        problem: Callable[[str], object],
    ) -> Iterator[dict[str, object]]:
        """Assign a proxy listener port to each exposable check in `specs`, and yield its `Expose.Paths` entry.

        From then on, the agent sends these checks to the listeners of `proxy` on `host`. No check gets or keeps one of
        the `reserved` ports. If no port is free for a check, `problem` is called with a message.
        """
        exposed: set[str] = set()
        self._served[proxy] = (host, exposed)
        for spec in specs:
            if (path := _path_of(spec)) is None:
                continue
            if self._ports.get(spec.id) in reserved:
                del self._ports[spec.id]
            if port := self._ports.get(spec.id) or self._assign(spec.id, host, reserved):
                exposed.add(spec.id)
                yield path | {"listener_port": port, "parsed_from_check": True}
            else:
                problem(
                    f"check {spec.id} is not exposed: no port is free from ports.expose_min_port to expose_max_port"
                )

    def withdraw(self, proxy: object) -> None:
        self._served.pop(proxy, None)

    def port_of(self, check_id: str) -> int:
        """Return the listener port of an exposed check, or 0 if the check connects directly."""
        return self._ports.get(check_id, 0) if self._host_of(check_id) else 0

    def routed(self, spec: CheckSpec) -> CheckSpec:
        """Return a copy of an exposed check that targets the proxy's listener. Return any other check unchanged."""
        if not (port := self.port_of(spec.id)) or _path_of(spec) is None:
            return spec
        listener = host_port(self._host_of(spec.id), port)
        if spec.type == "grpc":
            return replace(spec, grpc=listener + "".join(spec.grpc.partition("/")[1:]))
        parts = url.parse(spec.http)
        return replace(spec, http=parts.origin.removesuffix(parts.place) + listener + parts.target)

    def _host_of(self, check_id: str) -> str:
        if check_id not in self._ports:
            return ""
        return next((host for host, exposed in self._served.values() if check_id in exposed), "")

    def _assign(self, check_id: str, host: str, reserved: Container[int]) -> int:
        self._ports = {other: port for other, port in self._ports.items() if other in self._registered}
        used = set(self._ports.values())
        unused = (port for port in self._range if port not in used and port not in reserved)
        port = next((port for port in unused if not self._is_taken(host, port)), 0)
        if port:
            self._ports[check_id] = port
        return port


def _path_of(spec: CheckSpec) -> dict[str, object] | None:
    try:
        if spec.type == "http" and (parts := url.parse(spec.http)).scheme == "http":
            return {"path": parts.target.partition("?")[0], "local_path_port": parts.port, "protocol": "http"}
        if spec.type == "grpc" and not spec.grpc_use_tls:
            port = port_number(split_address(spec.grpc.partition("/")[0])[1])
            return {"path": _GRPC_HEALTH, "local_path_port": port, "protocol": "http2"} if port else None
    except ValueError:  # the check itself reports its invalid target
        pass
    return None
