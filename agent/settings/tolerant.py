"""Lenient value parsers (`Kind`) for settings whose usual parser is stricter than Consul.

If Consul accepts a value that Rostra cannot use, the agent must still start. These parsers then raise `Unusable` with a
replacement value, which is never less secure than the configured value. The loader uses the replacement and warns.
"""

from collections.abc import Callable
from typing import Any

from rostra.agent.definitions.values import DURATION, PORT, SWITCH, TEXT, TEXTS, WHOLE, Kind, shaped


class Unusable(Exception):
    """Raised by a parser for a value that Rostra cannot use. The loader logs the message and uses `replacement`
    instead.
    """

    def __init__(self, message: str, replacement: object) -> None:
        super().__init__(message)
        self.replacement = replacement


def tolerant(kind: Kind, replacement: object, consequence: str) -> Kind:
    """Wrap a parser so that an invalid value gives `replacement` and a warning that ends with `consequence`.

    A value of the wrong type remains an error, as in Consul.
    """

    def wrap[T](read: Callable[[T], object]) -> Callable[[T], object]:
        def tolerate(value: T) -> object:
            try:
                return read(value)
            except ValueError as e:
                raise Unusable(f"{e}; {consequence}", replacement) from None

        return tolerate

    return kind._replace(read=wrap(kind.read), parse=wrap(kind.parse))


def tolerant_texts(pattern: str, example: str) -> Kind:
    """Make a parser for a list of strings that drops the invalid strings with a warning."""
    one = shaped(TEXT, pattern, example)

    def read(value: object) -> tuple[str, ...]:
        kept = []
        wrong = []
        for text in TEXTS.read(value):
            try:
                kept.append(one.read(text))
            except ValueError as e:
                wrong.append(str(e))
        if wrong:
            raise Unusable(f"{wrong[0]}; it is ignored", tuple(kept))
        return tuple(kept)

    return TEXTS._replace(read=read)


def _maybe_quoted(kind: Kind) -> Kind:
    """Read a quoted number or boolean as if it had no quotes."""

    def read(value: object) -> object:
        if not isinstance(value, str):
            return kind.read(value)
        raise Unusable("should be written without quotes; it applies all the same", kind.parse(value))

    return kind._replace(read=read)


def _switch(value: object) -> bool:
    if type(value) is int and value in (0, 1):
        raise Unusable(f"should be written as {str(bool(value)).lower()}; it applies all the same", bool(value))
    return bool(SWITCH.read(value))


def _one_or_more(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        raise Unusable("should be written as a list; it applies all the same", (value,) if value else ())
    return tuple(TEXTS.read(value))


def _allowed_networks(value: object) -> tuple[str, ...]:
    """Read an allowlist. An invalid item is replaced rather than dropped, because an empty list allows everyone."""
    import ipaddress

    if isinstance(value, list):
        items = value
    elif value == "":
        items = []
    else:
        items = [value]
    networks = [part.strip() for item in items for part in str(item).split(",")]
    invalid = []
    for position, network in enumerate(networks):
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            invalid.append(network)
            networks[position] = "0.0.0.0/32"  # no connection comes from this address
    if invalid:
        raise Unusable(f'"{invalid[0]}" is not a network such as 10.0.0.0/8, so it allows no address', tuple(networks))
    return tuple(networks)


def _comma_separated(value: object) -> str:
    return ",".join(TEXTS.read(value)) if isinstance(value, list) else str(TEXT.read(value))


def _optional_port(value: object) -> int:
    return int(PORT.read(max(-1, WHOLE.read(value))))


def _rate(value: Any) -> float:
    if type(value) not in (int, float) or value != value:
        raise TypeError
    return float(value) if abs(value) <= 1e18 else -1.0


#: Also with quotes, or as 0 or 1.
QUOTABLE_SWITCH = _maybe_quoted(SWITCH._replace(read=_switch))
QUOTABLE_PORT = _maybe_quoted(PORT)
#: A list of strings, or one string.
ONE_OR_MORE = TEXTS._replace(read=_one_or_more)
#: Networks in CIDR notation, as a list or separated by commas.
ALLOWED_NETWORKS = TEXTS._replace(read=_allowed_networks, parse=_allowed_networks)
#: One string with commas, or a list of strings.
COMMA_SEPARATED = TEXT._replace(read=_comma_separated)
#: Any negative number disables it.
OPTIONAL_PORT = PORT._replace(read=_optional_port, parse=lambda text: _optional_port(WHOLE.parse(text)))
#: Per second. A rate that cannot be reached is no limit, -1.
RATE = Kind("a number", _rate, lambda text: _rate(float(text)))


def empty_as(default: str, kind: Kind) -> Kind:
    return kind._replace(read=lambda value: kind.read(default if value == "" else value))


def whole_up_to(most: int, least: int = 0) -> Kind:
    """Make a parser that clamps an integer to the range from `least` to `most`, with a warning."""

    def read(value: object) -> int:
        number: int = WHOLE.read(value)
        if (nearest := min(max(least, number), most)) != number:
            raise Unusable(f"must be between {least} and {most}; {nearest} applies", nearest)
        return number

    return _maybe_quoted(WHOLE._replace(read=read, parse=lambda text: read(WHOLE.parse(text))))


def duration_up_to(most_s: float, default_s: float, *, may_be_zero: bool = False) -> Kind:
    """Make a parser for a duration that replaces an out-of-range value, with a warning.

    A duration above `most_s` becomes `most_s`. A negative duration becomes `default_s`. Zero also becomes `default_s`,
    unless `may_be_zero` is true.
    """

    def read(value: object) -> float:
        if isinstance(value, str) and value.startswith("-"):
            seconds = -DURATION.read(value[1:])
        else:
            seconds = DURATION.read(value) if value != "" else default_s
        if seconds > most_s:
            raise Unusable(f"must be at most {most_s:g}s, which applies instead", most_s)
        if seconds < 0 or not (seconds or may_be_zero):
            raise Unusable(f"cannot be {value}; the default of {default_s:g}s applies", default_s)
        return float(seconds)

    return DURATION._replace(read=read, parse=read)
