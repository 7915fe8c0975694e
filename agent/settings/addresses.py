"""Parsers for address settings, each of which may be a go-sockaddr template.

Templates are evaluated whenever the configuration is read. The modules that evaluate them are imported only if a
setting contains a template.
"""

from collections.abc import Callable, Iterable
from typing import Any

from rostra.agent.definitions import values
from rostra.agent.definitions.values import TEXTS, Kind
from rostra.agent.settings.tolerant import Unusable, tolerant


def expand_address(text: str, *, only_one: bool = False) -> str:
    """Return the output of an address template, or the text unchanged if it is not a template.

    Raises ValueError if the template is invalid, gives no address, or gives several although `only_one` is set.
    """
    if "{{" not in text:
        return text
    from rostra.agent.settings.interfaces import interface_addresses
    from rostra.agent.settings.sockaddr import SHOWN_MAX, describe, expand

    try:
        seen = interface_addresses()
    except OSError as e:
        raise ValueError(f"cannot list the network interfaces for the template: {e.strerror or e}") from None
    try:
        words = list(dict.fromkeys(expand(text, seen).split()))
    except ValueError as e:
        raise ValueError(f"cannot evaluate the template: {e}; interfaces: {describe(seen)}") from None
    # All that is left of "{{ ... }}:53" without a match is the port.
    words = [word for word in words if not word.removeprefix("[]").removeprefix(":").isdecimal()]
    if not words:
        raise ValueError(f"the template matches no address; interfaces: {describe(seen)}")
    if only_one and len(words) > 1:
        raise ValueError(
            f"the template matches several addresses ({', '.join(words[:SHOWN_MAX])}), but only one is"
            f' possible: narrow it, or end it with | attr "address"; interfaces: {describe(seen)}'
        )
    return " ".join(words)


def _templated(kind: Kind, *, only_one: bool = False) -> Kind:
    def read(value: object) -> object:
        return kind.read(expand_address(value, only_one=only_one) if isinstance(value, str) else value)

    return kind._replace(read=read, parse=read)


def _with_fallback(kind: Kind, replacement: object, consequence: str) -> Kind:
    """Wrap a parser so that a template that fails gives `replacement` and a warning, instead of an error.

    Consul may be able to evaluate a template that Rostra cannot.
    """

    def read(value: Any) -> object:
        try:
            return kind.read(value)
        except ValueError as e:
            if "{{" not in value:
                raise
            raise Unusable(f"{e}; {consequence}", replacement) from None

    return kind._replace(read=read, parse=read)


def advertised(version: int = 0) -> Kind:
    """Make a parser for an address that others can connect to, optionally of one IP version."""

    def read(value: object) -> str:
        address: str = ADDRESS.read(value)
        if address in values.ANY_ADDRESS:
            raise ValueError("cannot be 0.0.0.0, :: or [::]")
        if address and version and version != (6 if ":" in address else 4):
            raise ValueError(f"{address} is not an IPv{version} address")
        return address

    return tolerant(ADDRESS._replace(read=read, parse=read), "", "it is ignored")


def list_of(read_one: Callable[[str], Iterable[object]]) -> Kind:
    """Make a parser for a list of strings, each of which `read_one` expands to any number of items."""

    def read(value: object) -> tuple[object, ...]:
        return tuple(item for text in TEXTS.read(value) for item in read_one(text))

    return TEXTS._replace(read=read, parse=lambda text: read([text]))


def expand_hosts(text: str) -> list[str]:
    return expand_address(text).split() if "{{" in text else [text]


ADDRESS = _templated(values.ADDRESS, only_one=True)
ADDRESSES = _templated(values.ADDRESSES)
#: Loopback and not `client_addr`, which may be wider than what the template selects.
LISTEN_ADDRESSES = _with_fallback(ADDRESSES, ("127.0.0.1",), "this port listens on 127.0.0.1 only")
HOSTS = list_of(expand_hosts)
