"""The caller of a request: its ACL token, trace context and address, which travel to the server that handles it.

On the wire a caller is a map, whose unknown keys are ignored so that keys can be added. A plain string is a token
alone, as the verb "fetch" sends it.
"""

from dataclasses import dataclass

from rostra.wire.bounds import DATACENTER_CHARS_MAX
from rostra.wire.errors import BadRequest

TOKEN_CHARS_MAX = 255
TRACE_CHARS_MAX = 128
ADDRESS_CHARS_MAX = 64
FIELDS_MAX = 32


@dataclass(frozen=True, slots=True)
class Caller:
    """The origin of a request.

    `token` is the secret of the client's ACL token ("" for anonymous), and `trace` is a W3C `traceparent` or "".
    `address` is the client's address as its agent reports it, or "" for a client on the agent's host.
    `is_diverted` marks a write that a secondary has sent to its primary, and that no site may pass on again.
    `primary` is the only primary datacenter that may apply the write, or "" for any: see `primary_redirect.py`.
    """

    token: str = ""
    trace: str = ""
    address: str = ""
    is_diverted: bool = False
    primary: str = ""

    def __repr__(self) -> str:  # keeps the secret out of logs
        return f"Caller(token={'…' if self.token else ''!r}, trace={self.trace!r}, address={self.address!r})"

    def packed(self) -> dict[str, str]:
        """Return the caller in its wire form."""
        packed = {"token": self.token} if self.token else {}
        if self.trace:
            packed["trace"] = self.trace
        if self.address:
            packed["address"] = self.address
        if self.is_diverted:
            packed["diverted"] = "1"
        if self.primary:
            packed["primary"] = self.primary
        return packed


ANONYMOUS = Caller()


def read_caller(value: object) -> Caller:
    """Decode the caller that a peer sent. Raises BadRequest."""
    if not value:
        return ANONYMOUS
    if type(value) is str:
        value = {"token": value}
    if type(value) is not dict or len(value) > FIELDS_MAX:
        raise BadRequest("the caller of a request is a small map")
    token = value.get("token", "")
    trace = value.get("trace", "")
    address = value.get("address", "")
    if type(token) is not str or len(token) > TOKEN_CHARS_MAX:
        raise BadRequest(f"a token is a text of at most {TOKEN_CHARS_MAX} characters")
    if type(trace) is not str or len(trace) > TRACE_CHARS_MAX:
        raise BadRequest(f"a trace is a text of at most {TRACE_CHARS_MAX} characters")
    if type(address) is not str or len(address) > ADDRESS_CHARS_MAX or not address.isprintable():
        raise BadRequest(f"the address of a caller is a text of at most {ADDRESS_CHARS_MAX} characters")
    primary = ""
    if "primary" in value:
        primary = value["primary"]
        if type(primary) is not str or len(primary) > DATACENTER_CHARS_MAX:
            raise BadRequest(f"the primary of a write is a text of at most {DATACENTER_CHARS_MAX} characters")
    return Caller(token, trace, address, "diverted" in value, primary)
