"""The filters with which a route of an API gateway restricts its clients: `ClientNetworks` and `MaxRequestBytes`."""

import difflib
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any

from rostra.mesh.fields import Cursor, Field, Many, Number, Subfield, Table, Text, folded, is_ignorable
from rostra.mesh.support import Proxy, protective

NETWORKS = "ClientNetworks"
SIZE = "MaxRequestBytes"
#: A route is closed in a proxy that cannot apply one of these fields.
RESTRICTIONS = (NETWORKS, SIZE)
_NEVER_EMPTY = {folded(name): name for name in (*RESTRICTIONS, "Allow")}


class RestrictingTable(Table):
    """A table that refuses an empty restriction, also under a misspelt name.

    Other tables take an empty value for an unset field. Here, a template's undefined variable would open the route.
    """

    def read(self, raw: object, at: Cursor) -> Any:
        errors = len(at.decoder.errors)
        decoded = super().read(raw, at)
        for key, value in at.decoder.members(self, raw, at) or () if len(at.decoder.errors) == errors else ():
            field = self.find(key)
            if not is_ignorable(key, value) or (field and folded(field.name) not in _NEVER_EMPTY):
                continue
            if meant := difflib.get_close_matches(folded(key[:64]), _NEVER_EMPTY, n=1):
                at.below(key).reject(f"{key[:64]} is empty: give {_NEVER_EMPTY[meant[0]]} a value, or remove it")
        return decoded


def _networks(texts: tuple[str, ...]) -> Iterator[str]:
    for text in texts:
        try:
            network = ip_network(text, strict=False)
            ip_network(text)
        except ValueError as error:
            if "host bits" in str(error):
                yield f"{text!r} has host bits: write {network} for the network, or omit the length for one address"
            else:
                yield f"{text!r} is not an IP address or a network such as 10.0.0.0/8"
        if "%" in text:
            yield f"{text!r} has a zone: remove it"


_LIST = Many(Text(chars_max=64))
_LISTS = RestrictingTable(
    Subfield("Allow", _LIST, "Only clients with these addresses, or in these networks. Default: all.", rule=_networks),
    Subfield("Deny", _LIST, "Clients to refuse, even if `Allow` has them.", rule=_networks),
    rule=lambda lists: [] if lists else [f"{NETWORKS} needs a network in Allow or Deny: add one, or remove the block"],
    title="Client networks",
)


def client_networks(proxy: Proxy, refusal: str) -> Field:
    """Return the field `ClientNetworks`. `refusal` says what happens to a client that it refuses."""
    return Field(
        NETWORKS, _LISTS, f"The clients that may use the route. {refusal}", "Rostra", support=protective(proxy)
    )


MAX_REQUEST_BYTES = Field(
    SIZE,
    Number(1, 2**53, f"{SIZE} must be between 1 and 2^53, not {{}}: remove it for no limit"),
    "Maximum size of a request's body. A larger request gets 413. It needs Envoy 1.40.",
    "Rostra",
    support=protective(Proxy.API_HTTP),
)
