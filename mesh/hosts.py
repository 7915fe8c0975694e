"""Host names as gateways compare them: without regard to case or a trailing dot, and with the port kept apart."""

import re
from typing import NamedTuple


class Host(NamedTuple):
    """A normalized host. `domain` may start or end with a wildcard. `port` has no leading zeros, and may be ""."""

    domain: str
    port: str = ""

    @classmethod
    def of(cls, written: str) -> Host:
        port = re.search(r":([0-9]+)\Z", written)
        domain = written[: port.start()] if port else written
        return cls(domain.removesuffix(".").lower(), (port[1].lstrip("0") or "0") if port else "")

    def __str__(self) -> str:
        return f"{self.domain}:{self.port}" if self.port else self.domain
