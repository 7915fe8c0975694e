"""Resolution of CNAME chains, through our own zones and through recursors. It does no I/O.

A service or node whose address is a host name is answered with a CNAME, and stub resolvers expect the final address in
the same reply. Only records that belong to the chain are taken from a recursor's reply. A chain ends after NAMES_MAX
names, or when a name repeats.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from rostra.dns.message import (
    TYPE_A,
    TYPE_AAAA,
    TYPE_ANY,
    TYPE_CNAME,
    ParsedRecord,
    Record,
    encode_record,
    owned_by,
    owner_is_question,
    pointer,
)

NAMES_MAX = 8
#: Limit of addresses per name in the Additional section, to leave room for other names.
GLUE_MAX = 16


class Ask(NamedTuple):
    """A query for a recursor: a name in wire form and a record type."""

    name: bytes
    qtype: int


#: The records that recursors returned for each query; empty if none responded.
Known = Mapping[Ask, Sequence[ParsedRecord]]


class Step(NamedTuple):
    """One CNAME of a chain. Its owner is the query's name, or the previous step's target."""

    ttl_s: int
    target: bytes


class AliasChain(NamedTuple):
    """A CNAME chain and the records of its last target.

    The records are still encoded with the query's name as their owner; `place` and `spell_out` replace that owner.
    """

    steps: list[Step]
    records: Sequence[Record]


def follow[Pending](
    question: bytes,
    first: Step,
    qtype: int,
    own: Callable[[bytes, int], AliasChain | Pending | None],
    known: Known | None,
    *,
    may_ask: bool,
) -> AliasChain | Ask | Pending:
    """Follow a CNAME chain from its first step. Return the whole chain, or else the next query to send to a recursor.

    `own(name, qtype)` returns a chain for a name in our zones, and None for other names. Any other result of `own`
    means that catalog data is still loading, and is returned unchanged. `known` holds the recursors' answers so far. If
    `may_ask` is false, the chain ends at the first outside name that is not in `known`.
    """
    if qtype == TYPE_ANY:
        qtype = TYPE_A  # as in Consul, an ANY query gets an address
    steps = [first]
    seen = {question}
    while True:
        name = steps[-1].target.lower()
        if name in seen or len(seen) >= NAMES_MAX:
            return AliasChain(steps, ())  # a loop, or too long
        seen.add(name)
        chain = own(name, qtype)
        if chain is None:
            ask = Ask(name, qtype)
            if known is None or ask not in known:
                return ask if may_ask else AliasChain(steps, ())
            chain = _within(known[ask], ask, seen)
        if not isinstance(chain, AliasChain):
            return chain
        steps += chain.steps
        if chain.records or not chain.steps:
            return AliasChain(steps, chain.records)


def _within(found: Sequence[ParsedRecord], ask: Ask, seen: set[bytes]) -> AliasChain:
    """Extract the chain for the queried name from a recursor's records."""
    aliases = {f.owner: Step(f.ttl_s, f.rdata) for f in found if f.rtype == TYPE_CNAME}
    name = ask.name
    steps = list[Step]()
    while (step := aliases.get(name)) is not None and len(seen) < NAMES_MAX:
        steps.append(step)
        name = step.target.lower()
        if name in seen:
            return AliasChain(steps, ())
        seen.add(name)
    records = [
        Record(owner_is_question(f.rtype, f.ttl_s, f.rdata)) for f in found if (f.owner, f.rtype) == (name, ask.qtype)
    ]
    if steps and not records:
        seen.discard(name)  # the caller continues the search at this name
    return AliasChain(steps, records)


def place(chain: AliasChain, offset: int) -> tuple[list[bytes], list[Record]]:
    """Encode a CNAME chain for an Answer section that starts at byte `offset` of the reply.

    Return the encoded CNAMEs, and the records of the chain's last target.
    """
    owner = pointer(12)
    lead = list[bytes]()
    for step in chain.steps:
        wire = encode_record(owner, TYPE_CNAME, step.ttl_s, step.target)
        lead.append(wire)
        owner = pointer(offset + len(wire) - len(step.target))
        offset += len(wire)
    return lead, [owned_by(owner, record) for record in chain.records]


def spell_out(chain: AliasChain, target: bytes) -> list[bytes]:
    """Encode a chain that starts at `target` without compression, so that its records can be placed anywhere."""
    out = list[bytes]()
    owner = target
    for step in chain.steps[1:]:
        out.append(encode_record(owner, TYPE_CNAME, step.ttl_s, step.target))
        owner = step.target
    out += [owned_by(owner, r).wire for r in chain.records[:GLUE_MAX] if r.wire[2:4] in _ADDRESS_TYPES]
    return out


_ADDRESS_TYPES = (TYPE_A.to_bytes(2, "big"), TYPE_AAAA.to_bytes(2, "big"))
