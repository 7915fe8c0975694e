"""Compares a sample of Rostra's responses with Consul's, for requests that clients have really sent.

Only what a client acts on is compared: instances, addresses, tags and health. A difference counts only if it persists,
because the two catalogs learn of a change at different times.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from dnslib import QTYPE, RCODE, DNSError, DNSRecord

from rostra.agent.http.routing import Response
from rostra.runtime import fast_json
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.wire.errors import RostraError

DIFFERENCES_MAX = 20
ATTEMPTS = 3
AGAIN_S = 1.0
#: Larger responses are not sampled, because parsing them would block the event loop.
BODY_BYTES_MAX = 256 << 10
SHOWN_CHARS_MAX = 300
_FIELDS = [
    "Node",
    "Address",
    "ID",
    "Service",
    "Port",
    "Tags",
    "ServiceID",
    "ServiceAddress",
    "ServicePort",
    "ServiceTags",
    "CheckID",
    "Status",
]

#: Returns the facts in Consul's response, and those in Rostra's.
Sample = Callable[[], Awaitable[tuple[set[str], set[str]]]]


class Comparison:
    def __init__(self) -> None:
        self.compared = 0
        self._differences = LimitedMap[str, tuple[str, Sample]](DIFFERENCES_MAX)
        self._offered: dict[str, tuple[str, Sample]] = {}

    @property
    def differences(self) -> list[str]:
        return sorted(f"{name}: {text}" for name, (text, _) in self._differences.items())

    def offer(self, protocol: str, name: str, sample: Sample) -> None:
        """Offer a request for the next round, which takes the latest one of each protocol."""
        self._offered[protocol] = (name[:SHOWN_CHARS_MAX], sample)

    async def run_round(self) -> None:
        """Compare the offered requests, and the oldest difference again."""
        samples = dict(self._offered.values())
        self._offered.clear()
        for name, (_, sample) in list(self._differences.items())[:1]:
            samples[name] = sample
        await asyncio.gather(*(self._compare(name, sample) for name, sample in samples.items()))

    async def _compare(self, name: str, sample: Sample) -> None:
        with suppress(RostraError, TimeoutError, DNSError):  # an unavailable side is no difference
            of_consul, of_rostra = await sample()
            for _ in range(ATTEMPTS - 1):
                if of_consul != of_rostra:
                    await asyncio.sleep(AGAIN_S)
                    of_consul, of_rostra = await sample()
            self.compared += 1
            self._differences.pop(name, None)
            sides = (("Consul", of_consul - of_rostra), ("Rostra", of_rostra - of_consul))
            if texts := [f"only {side} has {min(facts)[:SHOWN_CHARS_MAX]}" for side, facts in sides if facts]:
                self._differences[name] = ("; ".join(texts), sample)


def http_facts(response: Response) -> set[str]:
    """Describe each row of a health or catalog response."""
    if response.status != 200:
        return {f"status {response.status}"}
    rows = fast_json.loads(response.body)
    if isinstance(rows, dict):  # service names with their tags
        return {f"{name} {sorted(tags or ())}" for name, tags in rows.items()}
    return {_described(row) for row in rows or ()}


def _described(row: dict[str, Any]) -> str:
    if isinstance(row.get("Node"), dict):
        return " ".join([_described(row["Node"]), _described(row["Service"]), *sorted(map(_described, row["Checks"]))])
    # A node has another ID in each cluster.
    return " ".join(f"{name}={row[name]}" for name in _FIELDS if row.get(name) and (name != "ID" or "Node" not in row))


def dns_facts(packet: bytes) -> set[str]:
    reply = DNSRecord.parse(packet)
    records = (one for one in reply.rr if one.rtype in (QTYPE.A, QTYPE.AAAA, QTYPE.SRV, QTYPE.CNAME, QTYPE.PTR))
    return {str(RCODE[reply.header.rcode]), *(f"{QTYPE[one.rtype]} {str(one.rdata).lower()}" for one in records)}
