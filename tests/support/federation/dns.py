"""DNS queries for the services of another site."""

import dnslib

from rostra.dns.resolver import Resolver
from rostra.dns.watches import Wait


async def ask(resolver: Resolver, service: str) -> tuple[str, list[str], bool]:
    """Return the rcode, the addresses, and whether the reply has an EDNS option, as a stale one has."""
    question = dnslib.DNSRecord.question(f"{service}.service.dc2.consul")
    question.add_ar(dnslib.EDNS0(udp_len=1232))
    packet = bytes(question.pack())
    reply = resolver.resolve(packet)
    while isinstance(reply, Wait):
        reply = resolver.resolve(packet) if await reply.view.ready(10.0) else resolver.fail(packet)
    record = dnslib.DNSRecord.parse(reply)
    return dnslib.RCODE[record.header.rcode], [str(rr.rdata) for rr in record.rr], bool(record.ar[0].rdata)
