"""A fake prepared query for the DNS resolver."""

from collections.abc import Sequence
from dataclasses import dataclass

from rostra.dns.source import Instance


@dataclass
class FakeQuery:
    """A prepared query that chooses by tag; with `is_ordered` the instances stand as the service has them."""

    service: str
    tag: str = ""
    ttl_s: int | None = None
    is_connect: bool = False
    is_ordered: bool = False
    is_for_client: bool = False
    has_failover: bool = False

    def choose(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        return [i for i in instances if not self.tag or self.tag in i.tags]
