"""The stored record of this host's Consul agent, so that a restart continues the migration."""

import ipaddress
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from rostra.runtime.migration.front import PROTOCOLS, Port
from rostra.runtime.storage.damaged_files import read_essential
from rostra.runtime.storage.files import write_if_changed
from rostra.wire.errors import BadRequest, Internal

PORTS_MAX = 64
#: A field that 0.7.0 stores, also after a rollback, but does not need.
_UNUSED = "check_tokens"


@dataclass(repr=False)
class Attachment:
    address: str  # the URL of Consul's agent
    token: str = ""  # the host token; in a request, a management token
    ca_pem: str = ""
    client_pem: str = ""  # a certificate and its key
    is_server: bool = False
    ports: list[Port] = field(default_factory=list)
    #: The tokens of relayed registrations, until Consul's catalog has accepted them.
    service_tokens: dict[str, str] = field(default_factory=dict)
    #: IDs of the services whose sidecars this agent runs.
    sidecars: list[str] = field(default_factory=list)
    #: IDs of the services and checks that were copied. Only these are removed when Consul no longer has them.
    services: list[str] = field(default_factory=list)
    checks: list[str] = field(default_factory=list)
    default_token: str = ""  # Consul's, if this agent has adopted it
    is_fronted: bool = False
    is_retired: bool = False
    owns_ports: bool = False  # whether this agent takes the ports that Consul's agent leaves
    #: The ports on which Consul's agent now listens, by its usual ones.
    moved_ports: dict[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, given: dict[str, Any]) -> Attachment:
        """Validate the fields of a request or a file. Raises BadRequest."""
        try:
            found = cls(**{name: value for name, value in given.items() if name != _UNUSED})
            found.ports = [Port(*port) for port in found.ports]
            texts = [found.address, found.token, found.ca_pem, found.client_pem, *found.service_tokens.values()]
            if not all(isinstance(text, str) for text in texts + found.sidecars + found.services + found.checks):
                raise TypeError("expected a string")
            if any(number not in range(65536) for number in found.moved_ports.values()):
                raise ValueError("invalid moved port")
            if len(found.ports) > PORTS_MAX:
                raise ValueError(f"more than {PORTS_MAX} ports")
            for port in found.ports:
                ipaddress.ip_address(str(port.host))
                if port.protocol not in PROTOCOLS or any(number not in range(65536) for number in port[2:]):
                    raise ValueError(f"invalid port {list(port)}")
        except (TypeError, ValueError, AttributeError) as error:
            raise BadRequest(f"invalid description of Consul's agent: {error}") from None
        return found

    @classmethod
    def load(cls, file: Path) -> Attachment:
        remedy = "run `rostra migrate front` again"
        found = read_essential(file, lambda data: cls.of(json.loads(data)), f"remove it and {remedy}")
        if found is None:
            raise BadRequest(f"{file} is missing; {remedy}")
        return found

    def encoded(self) -> bytes:
        return json.dumps(asdict(self)).encode()


def store(file: Path, encoded: bytes) -> None:
    try:
        write_if_changed(file, encoded)
    except OSError as error:
        raise Internal(f"cannot write {file}: {error.strerror}") from None
