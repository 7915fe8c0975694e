"""The DNS wire format (RFC 1035, 6891): parses queries and encodes replies. No input from a peer makes it raise.

Replies are assembled from records that are already encoded. A record's owner name is a compression pointer to the
question (offset 12), and the question is copied from the query. So one encoded record serves the name in any letter
case. Targets of SRV records are never compressed, because RFC 2782 forbids that and Go's resolver refuses it. The
address records in the Additional section do point back to those targets.

dnslib encodes the rare parts: SOA and TXT records, and our queries to recursors. It parses nothing here (ADR 9).
"""

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from typing import NamedTuple

from dnslib import EDNS0, RR, SOA, TXT, DNSHeader, DNSQuestion, DNSRecord
from dnslib.label import DNSBuffer

TYPE_A = 1
TYPE_NS = 2
TYPE_CNAME = 5
TYPE_SOA = 6
TYPE_PTR = 12
TYPE_TXT = 16
TYPE_MX = 15
TYPE_AAAA = 28
TYPE_SRV = 33
TYPE_OPT = 41
TYPE_IXFR = 251
TYPE_AXFR = 252
TYPE_ANY = 255
CLASS_IN = 1
CLASS_ANY = 255
NOERROR = 0
FORMERR = 1
SERVFAIL = 2
NXDOMAIN = 3
NOTIMP = 4
REFUSED = 5
BADVERS = 16

FLAG_QR = 0x8000
FLAG_AA = 0x0400
FLAG_TC = 0x0200
FLAG_RD = 0x0100
FLAG_RA = 0x0080
FLAG_CD = 0x0010
FLAG_AD = 0x0020
UDP_PLAIN_BYTES_MAX = 512
#: The largest payload of a UDP datagram over IPv4.
UDP_BYTES_MAX = 65507
TCP_BYTES_MAX = 65535
NAME_BYTES_MAX = 255
#: The EDNS payload size that we advertise. It avoids IP fragmentation.
EDNS_ADVERTISED_BYTES = 1232
OPT_BYTES = 11
OPTION_CLIENT_SUBNET = 8
OPTION_EXTENDED_ERROR = 15
_STALE_ANSWER = 3

_HEADER = Struct(">HHHHH")  # flags and counts; the id is not read, only copied
_TYPE_CLASS = Struct(">HH")
_RECORD = Struct(">HHIH")
_SRV = Struct(">HHHIHHHH")
POINTER_TO_QUESTION = b"\xc0\x0c"
_POINTER_MAX = 0x3FFF
_RECORDS_MAX = 8  # in a query: one OPT, perhaps a TSIG
#: Limit of records that are read from a recursor's reply.
ANSWERS_MAX = 256


class Subnet(NamedTuple):
    """An EDNS client subnet: a packed address and its prefix length."""

    ip: bytes
    bits: int


class Query(NamedTuple):
    """A parsed query. `question` is its Question section as sent; `edns_bytes` is its EDNS payload size, or None."""

    question: bytes
    name: bytes  # wire form, lower case, with the root's zero
    qtype: int
    qclass: int
    flags: int
    edns_bytes: int | None
    edns_version: int
    edns_do: bool
    is_plain: bool  # its bytes repeat between a client's queries, so it is a useful fast path key
    subnet: bytes = b""  # the client subnet option to echo, with scope 0 (RFC 7871)

    @property
    def labels(self) -> tuple[str, ...]:
        return labels_of(self.name)

    @property
    def client(self) -> Subnet | None:
        """Return the EDNS client subnet, or None if the query has none."""
        option = self.subnet
        if not option or not option[6]:
            return None
        return Subnet(option[8:].ljust(4 if option[5] == 1 else 16, b"\0"), option[6])

    def for_its_client(self) -> Query:
        """Return a copy of this query whose reply will be marked as valid only for the client's subnet (RFC 7871)."""
        option = self.subnet
        return self._replace(subnet=option[:7] + option[6:7] + option[8:]) if option else self


def labels_of(name: bytes) -> tuple[str, ...]:
    """Split a name in wire form into its labels."""
    out = []
    at = 0
    while name[at]:
        out.append(name[at + 1 : at + 1 + name[at]].decode("latin-1"))
        at += 1 + name[at]
    return tuple(out)


def parse_query(packet: bytes) -> Query | bytes | None:
    """Parse a packet. Return the Query, an error reply if it is malformed, or None if it must be ignored."""
    if len(packet) < 12:
        return None
    flags, questions, answers, authorities, additionals = _HEADER.unpack_from(packet, 2)
    if flags & FLAG_QR:
        return None  # replying to a reply could cause a loop
    opcode = (flags >> 11) & 15
    if opcode:
        return _bare(packet, flags, NOTIMP)
    records = answers + authorities + additionals
    end = _skip_question_name(packet)
    if questions != 1 or end is None or records > _RECORDS_MAX:
        return _bare(packet, flags, FORMERR)
    question_end = end + 4
    qtype, qclass = _TYPE_CLASS.unpack_from(packet, end)
    name = packet[12:end]
    lower = name.lower()  # length bytes are at most 63, below every letter
    question = packet[12:question_end]
    if not records:
        is_plain = name == lower and len(packet) == question_end
        return Query(question, lower, qtype, qclass, flags, None, 0, False, is_plain)

    at = question_end
    edns_bytes = None
    version = 0
    do = False
    has_options = False
    subnet = b""
    for _ in range(records):
        owner_end = _skip_name(packet, at)
        if owner_end is None or owner_end + 10 > len(packet):
            return _bare(packet, flags, FORMERR)
        rtype, rclass, ttl, size = _RECORD.unpack_from(packet, owner_end)
        if rtype == TYPE_OPT:
            if edns_bytes is not None or owner_end != at + 1:
                return _bare(packet, flags, FORMERR)
            edns_bytes = rclass
            version = (ttl >> 16) & 255
            do = bool(ttl & 0x8000)
            has_options = size > 0
            echo = _echo_subnet(packet[owner_end + 10 : owner_end + 10 + size]) if has_options else b""
            if echo is None:
                return _bare(packet, flags, FORMERR)
            subnet = echo
        at = owner_end + 10 + size
        if at > len(packet):
            return _bare(packet, flags, FORMERR)
    is_plain = name == lower and not has_options and records == 1 and at == len(packet)
    return Query(question, lower, qtype, qclass, flags, edns_bytes, version, do, is_plain, subnet)


def _echo_subnet(options: bytes) -> bytes | None:
    """Return the EDNS client subnet option for the reply. Its scope is 0, as most answers do not depend on the subnet.

    Return b"" if the query has no such option, and None if the options are malformed (RFC 7871 §7.2.1, §7.1.1).
    """
    at = 0
    found = b""
    while at < len(options):
        if at + 4 > len(options):
            return None
        code, size = _TYPE_CLASS.unpack_from(options, at)
        at += 4
        if at + size > len(options):
            return None
        if code == OPTION_CLIENT_SUBNET:
            if size < 4 or found:
                return None
            family = int.from_bytes(options[at : at + 2], "big")
            source = options[at + 2]
            if source > {1: 32, 2: 128}.get(family, -1) or size != 4 + (source + 7) // 8:
                return None
            found = options[at - 4 : at + 3] + b"\0" + options[at + 4 : at + size]
        at += size
    return found


def _skip_question_name(packet: bytes) -> int | None:
    """Return the offset after the question's name, or None if the name is malformed."""
    at = 12
    last = min(len(packet) - 5, 12 + NAME_BYTES_MAX - 1)
    while at <= last:
        size = packet[at]
        if size == 0:
            return at + 1
        if size > 63:
            return None  # a compression pointer has no earlier name to point to
        at += 1 + size
    return None


def _skip_name(packet: bytes, at: int) -> int | None:
    while at < len(packet):
        size = packet[at]
        if size == 0:
            return at + 1
        if size >= 0xC0:
            return at + 2
        if size > 63:
            return None
        at += 1 + size
    return None


def _bare(packet: bytes, flags: int, rcode: int) -> bytes:
    """Encode an error reply without a question. Without an OPT record, the client would blame EDNS (RFC 6891 §7)."""
    opt = b"\0" + _RECORD.pack(TYPE_OPT, EDNS_ADVERTISED_BYTES, 0, 0) if _has_opt(packet) else b""
    header = _HEADER.pack(FLAG_QR | (flags & (0x7800 | FLAG_RD | FLAG_CD)) | rcode, 0, 0, 0, bool(opt))
    return packet[:2] + header + opt


def _has_opt(packet: bytes) -> bool:
    """Return whether an OPT record is among the first entries of a packet, which may be malformed."""
    _, questions, *records = _HEADER.unpack_from(packet, 2)
    at = 12
    for number in range(min(questions + sum(records), 1 + _RECORDS_MAX)):
        end = _skip_name(packet, at)
        if end is None or end + _RECORD.size > len(packet):
            return False
        rtype, _, _, size = _RECORD.unpack_from(packet, end)
        if number < questions:
            at = end + _TYPE_CLASS.size
        elif rtype == TYPE_OPT:
            return True
        else:
            at = end + _RECORD.size + size
    return False


# -- records ------------------------------------------------------------------------------------------------------


def encode_labels(labels: Sequence[str]) -> bytes:
    """Encode labels in wire form, without the root. Raises ValueError if a label is empty or too long."""
    out = b""
    for label in labels:
        raw = label.encode()
        if not 0 < len(raw) <= 63:
            raise ValueError(f"label {label!r} is not valid in a DNS name")
        out += bytes((len(raw),)) + raw
    return out


def encode_name(labels: Sequence[str]) -> bytes:
    """Encode a name in uncompressed wire form. Raises ValueError if a label is invalid or the name is too long."""
    name = encode_labels(labels) + b"\0"
    if len(name) > NAME_BYTES_MAX:
        raise ValueError(f"name of more than {NAME_BYTES_MAX} bytes")
    return name


def encode_host(host: str) -> bytes:
    """Encode a dotted host name in wire form. Raises ValueError."""
    return encode_name(host.rstrip(".").split("."))


def encode_record(owner: bytes, rtype: int, ttl_s: int, rdata: bytes) -> bytes:
    return owner + _RECORD.pack(rtype, CLASS_IN, ttl_s, len(rdata)) + rdata


def encode_srv_record(ttl_s: int, priority: int, weight: int, port: int, target: bytes) -> bytes:
    """Encode an SRV record whose owner is the query's name."""
    return _SRV.pack(0xC00C, TYPE_SRV, CLASS_IN, ttl_s, 6 + len(target), priority, weight, port) + target


def encode_txt(text: str) -> bytes:
    """Encode text as TXT data, in strings of at most 255 bytes."""
    raw = text.encode()
    buffer = DNSBuffer()
    TXT([raw[at : at + 255] for at in range(0, len(raw) or 1, 255)]).pack(buffer)
    return bytes(buffer.data)


@lru_cache(maxsize=256)
def encode_soa(zone_at: int, times: tuple[int, int, int, int, int]) -> bytes:
    """Encode the SOA record of the zone whose name is at offset `zone_at`. `times` are as in RFC 1035 §3.3.13.

    The result is cached, because a query flood typically asks for names that do not exist, and every NXDOMAIN reply has
    an SOA.
    """
    buffer = DNSBuffer()
    zone = b"the zone"
    buffer.names[(zone,)] = zone_at
    RR([zone], TYPE_SOA, CLASS_IN, times[-1], SOA([b"ns", zone], [b"hostmaster", zone], times)).pack(buffer)
    return bytes(buffer.data)


def pointer(offset: int) -> bytes:
    return (0xC000 | offset).to_bytes(2, "big")


class Record(NamedTuple):
    """One encoded record of the Answer section.

    If the record refers to another name, as SRV does, `target` is that name and `glue` has its address records for
    the Additional section. `target_at` is the offset of the name in `wire`, so that the glue's owner can be a
    compression pointer to it.
    """

    wire: bytes
    weight: int = 1
    target: bytes = b""
    target_at: int = 0
    glue: tuple[bytes, ...] = ()  # each with type, class, TTL and address, without the owner


def with_priority(record: Record, priority: int) -> Record:
    """Return a copy of an SRV record from `encode_srv_record` with another priority."""
    return record._replace(wire=record.wire[:12] + priority.to_bytes(2, "big") + record.wire[14:])


def owned_by(owner: bytes, record: Record) -> Record:
    """Return a copy of `record` with `owner` as its owner name instead of the query's name, and without target
    or glue.
    """
    return Record(owner + record.wire[2:], record.weight)


class Sections(NamedTuple):
    """The encoded sections that follow the question, and their record counts. `truncated` is set if answers did not
    fit.
    """

    counts: tuple[int, int, int]  # answer, authority, additional without OPT
    tail: bytes
    truncated: bool


def owner_is_question(rtype: int, ttl_s: int, rdata: bytes) -> bytes:
    return encode_record(POINTER_TO_QUESTION, rtype, ttl_s, rdata)


def assemble(
    records: Sequence[Record],
    authority: Sequence[bytes],
    additional: Sequence[bytes],
    offset: int,
    room: int,
    lead: Sequence[bytes] = (),
    extras: Sequence[bytes] = (),
) -> Sections:
    """Assemble a reply's sections from as many records as fit into `room` bytes.

    `offset` is where the Answer section starts. `lead` is a CNAME chain that precedes the records, and `extras` are
    optional Additional records.

    If all answers fit, any glue that does not fit is left out. The reply is then not marked as truncated (RFC 2181 §9),
    and clients query the missing addresses separately. If only some answers fit, each of them keeps its glue, because
    some clients never retry over TCP.
    """
    lead_bytes = sum(map(len, lead)) if lead else 0
    fixed = sum(map(len, authority)) + sum(map(len, additional)) + lead_bytes
    size = sum([len(r.wire) for r in records])
    whole = fixed + size <= room
    while lead and fixed > room:
        fixed -= len(lead[-1])
        lead_bytes -= len(lead[-1])
        lead = lead[:-1]
        records = ()
    if not whole and records:
        records = _fitting(records, room - fixed)
        size = sum([len(r.wire) for r in records])
    out = [*lead, *[r.wire for r in records]]
    out += authority
    out += additional
    left = room - fixed - size
    at = offset + lead_bytes
    more = len(additional)
    seen = set()
    for record in records:
        if record.glue and record.target not in seen:
            name_at = at + record.target_at
            owner = pointer(name_at) if name_at <= _POINTER_MAX else record.target
            glue = owner + owner.join(record.glue)
            left -= len(glue)
            if left < 0:
                break
            seen.add(record.target)
            out.append(glue)
            more += len(record.glue)
        at += len(record.wire)
    for extra in extras:
        left -= len(extra)
        if left < 0:
            break
        out.append(extra)
        more += 1
    return Sections((len(lead) + len(records), len(authority), more), b"".join(out), not whole)


def _fitting(records: Sequence[Record], room: int) -> Sequence[Record]:
    """Return as many leading records as fit into `room` bytes together with their glue.

    If the first record fits only without its glue, return just that record.
    """
    left = room
    for count, record in enumerate(records):
        left -= len(record.wire) + 2 * len(record.glue) + sum(map(len, record.glue))
        if left < 0:
            return records[: count or int(len(record.wire) <= room)]
    return records


def stale_answer_option(text: str) -> bytes:
    """Encode the EDNS option of the Extended DNS Error "Stale Answer" (RFC 8914)."""
    data = _STALE_ANSWER.to_bytes(2, "big") + text.encode()
    return _TYPE_CLASS.pack(OPTION_EXTENDED_ERROR, len(data)) + data


def encode_reply(query: Query, rcode: int, flags: int, sections: Sections, option: bytes = b"") -> bytes:
    """Encode a reply without its ID. `flags` may have AA, TC and RA; RD and CD are copied from the query.

    `option` is an encoded EDNS option, which is sent only if the query uses EDNS.
    """
    opt = b""
    answers, authorities, additionals = sections.counts
    if query.edns_bytes is not None:
        additionals += 1
        options = query.subnet + option
        opt = b"\0" + _RECORD.pack(
            TYPE_OPT, EDNS_ADVERTISED_BYTES, (rcode >> 4) << 24 | (0x8000 if query.edns_do else 0), len(options)
        )
        opt += options
    header = _HEADER.pack(
        FLAG_QR | flags | (query.flags & (FLAG_RD | FLAG_CD)) | (rcode & 15), 1, answers, authorities, additionals
    )
    return header + query.question + sections.tail + opt


NOTHING = Sections((0, 0, 0), b"", False)


# -- what a recursor answered -----------------------------------------------------------------------------------------


class ParsedRecord(NamedTuple):
    """A record from a recursor's Answer section. Its names are decompressed, and its owner is lower case."""

    owner: bytes
    rtype: int
    ttl_s: int
    rdata: bytes


def encode_query(name: bytes, qtype: int) -> bytes:
    """Encode our own query for a recursor, with ID 0."""
    question = DNSQuestion([label.encode("latin-1") for label in labels_of(name)], qtype)
    asked = DNSRecord(DNSHeader(id=0, rd=1), q=question, ar=[EDNS0(udp_len=EDNS_ADVERTISED_BYTES)])
    return bytes(asked.pack())


def encode_forwarded(query: Query) -> bytes:
    """Encode a client's query for a recursor, without its ID. It is normalized, so that equal queries can be merged."""
    opt = b""
    if query.edns_bytes is not None:
        opt = b"\0" + _RECORD.pack(TYPE_OPT, query.edns_bytes, 0x8000 if query.edns_do else 0, len(query.subnet))
    header = _HEADER.pack(query.flags & (FLAG_RD | FLAG_AD | FLAG_CD), 1, 0, 0, bool(opt))
    return header + query.name + query.question[-4:] + opt + query.subnet


def is_truncated(packet: bytes) -> bool:
    return bool(packet[2] & FLAG_TC >> 8)


def read_answers(packet: bytes) -> list[ParsedRecord]:
    """Parse the records of a reply's Answer section, up to the first malformed one."""
    found: list[ParsedRecord] = []
    _, questions, answers, _, _ = _HEADER.unpack_from(packet, 2)
    at: int | None = 12
    for _ in range(questions):
        at = _skip_name(packet, at) if at is not None else None
        at = at + 4 if at is not None else None
    for _ in range(min(answers, ANSWERS_MAX)):
        named = _read_name(packet, at) if at is not None else None
        if named is None or named[1] + 10 > len(packet):
            break
        owner, at = named
        rtype, rclass, ttl_s, size = _RECORD.unpack_from(packet, at)
        at += 10
        if at + size > len(packet):
            break
        rdata = _whole_rdata(packet, rtype, at, size)
        if rclass == CLASS_IN and rdata is not None:
            found.append(ParsedRecord(owner.lower(), rtype, min(ttl_s, 0x7FFFFFFF), rdata))
        at += size
    return found


#: Bytes before the names in the data of types whose names may be compressed, and how many names there are.
_NAMES_IN = {TYPE_CNAME: (0, 1), TYPE_NS: (0, 1), TYPE_PTR: (0, 1), TYPE_MX: (2, 1), TYPE_SRV: (6, 1), TYPE_SOA: (0, 2)}


def _whole_rdata(packet: bytes, rtype: int, at: int, size: int) -> bytes | None:
    if rtype in (TYPE_A, TYPE_AAAA):
        address_bytes = 4 if rtype == TYPE_A else 16
        return packet[at : at + size] if size == address_bytes else None
    if rtype not in _NAMES_IN:
        return packet[at : at + size]
    end = at + size
    before, names = _NAMES_IN[rtype]
    out = packet[at : at + before]
    at += before
    for _ in range(names):
        named = _read_name(packet, at)
        if named is None or named[1] > end:
            return None
        out += named[0]
        at = named[1]
    return out + packet[at:end]


def _read_name(packet: bytes, at: int) -> tuple[bytes, int] | None:
    """Decompress the name at this offset. Return the name and the offset after it, or None for a malformed name."""
    out = bytearray()
    end = 0
    lowest = at
    while at < len(packet):
        size = packet[at]
        if size >= 0xC0:
            if at + 1 >= len(packet):
                return None
            end = end or at + 2
            at = (size & 0x3F) << 8 | packet[at + 1]
            if at >= lowest:
                return None  # each pointer must point further back, which prevents loops
            lowest = at
            continue
        if size > 63 or at + 1 + size > len(packet) or len(out) + 1 + size > NAME_BYTES_MAX:
            return None
        out += packet[at : at + 1 + size]
        at += 1 + size
        if not size:
            return bytes(out), end or at
    return None
