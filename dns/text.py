"""Parses the names of record types, and converts DNS replies to text for display.

dnslib parses the replies. That is safe here, because only our own resolver produces them (ADR 9).
"""

from dnslib import QTYPE, RCODE, DNSRecord


def type_of(name: str) -> int:
    """Return the number of a record type such as `SRV`. Raises ValueError if it is unknown."""
    number = QTYPE.reverse.get(name.upper())
    if number is None:
        raise ValueError(f"{name!r} is not a DNS record type; use A, AAAA, SRV, TXT, ANY …")
    return int(number)


def read_reply(reply: bytes) -> tuple[str, list[dict[str, object]]]:
    """Return a reply's rcode and the records of its Answer section."""
    record = DNSRecord.parse(reply)
    answer = [
        {"Name": str(rr.rname), "Type": QTYPE[rr.rtype], "TTL": rr.ttl, "Data": str(rr.rdata)} for rr in record.rr
    ]
    return RCODE[record.header.rcode], answer
