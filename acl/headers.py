"""Match request headers against the header tests of L7 intentions, including headers that a request repeats.

Applications differ in how they read a repeated header: they use the first value, the last value, or all values joined.
So a test is applied to each single value and to the joined value. The test of a deny permission matches if any of these
values passes. The test of an allow permission matches only if all of them pass.
`agent/proxies/xds/authorization/headers.py` configures Envoy to do the same.

If a match restricts the caller, each item of a list such as `guest, root` matches too, as do other spellings of `Host`.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from unicodedata import normalize

from rostra.wire.values.pattern import whole_pattern

#: A request is denied if a tested header has more distinct values than this.
VALUES_MAX = 32
#: Above this many distinct values, a Regex never matches all of them: Envoy needs one copy of it per value.
REGEX_VALUES_MAX = 4
_LABEL_CHARS_MAX = 63

COMPARISONS: dict[str, Callable[[bytes, bytes], bool]] = {
    "Exact": bytes.__eq__,
    "Prefix": bytes.startswith,
    "Suffix": bytes.endswith,
    "Contains": bytes.__contains__,
}
#: Envoy's "inline" request headers, besides x-envoy-*. It lists them in its log when it starts.
_MERGED = """accept accept-encoding access-control-request-headers access-control-request-method
    access-control-request-private-network authentication authorization cache-control cdn-loop connection
    content-encoding content-length content-type expect grpc-accept-encoding grpc-timeout host if-match
    if-modified-since if-none-match if-range if-unmodified-since keep-alive origin pragma proxy-connection proxy-status
    referer te transfer-encoding upgrade user-agent via x-client-trace-id x-forwarded-client-cert x-forwarded-for
    x-forwarded-host x-forwarded-port x-forwarded-proto x-request-id"""
MERGED_NAMES = frozenset(_MERGED.split())


def canonical_name(name: str) -> str:
    """Return a header's name in lower case, with HTTP/2's `:authority` as `host`."""
    return "host" if name.lower() == ":authority" else name.lower()


def ascii_host(host: str) -> str:
    """Return a host name as clients send it: with each non-ASCII label in Punycode (RFC 5891, 4.4)."""

    def encoded(label: re.Match[str]) -> str:
        if label[0].isascii() or len(label[0]) > _LABEL_CHARS_MAX or not label[0].isprintable():
            return label[0]
        return "xn--" + normalize("NFC", label[0].lower()).encode("punycode").decode()

    return host if host.isascii() else re.sub(r"[^.:]+", encoded, host)


def with_ascii_host(test: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header test in which a literal host name is written as clients send it."""
    ways = COMPARISONS.keys() & test.keys() if canonical_name(test["Name"]) == "host" else ()
    return {**test, **{way: ascii_host(test[way]) for way in ways}}


def is_merged(name: str) -> bool:
    """Return True if Envoy joins this header's lines while parsing, so that no filter sees them separately."""
    return name in MERGED_NAMES or name.startswith("x-envoy-")


def separator(name: str) -> str:
    """Return the separator that joins this header's lines (RFC 9110, 5.3; RFC 9113, 8.2.3)."""
    return "; " if name == "cookie" else ","


def list_separator(name: str) -> str:
    """Return the character between the items of this header's value, or "" if it is never a list."""
    return "" if name == "host" or name.startswith(":") else separator(name).strip()


def compares_values(test: Mapping[str, object]) -> bool:
    """Return True if repeating the header can change this test's result. Pseudo-headers have only one value."""
    return "Present" not in test and not canonical_name(str(test["Name"])).startswith(":")


def compared_names(permissions: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the names of the headers whose values these permissions compare."""
    tests = (test for permission in permissions for test in permission["HTTP"].get("Header", ()))
    return sorted({canonical_name(test["Name"]) for test in tests if compares_values(test)})


def needs_every_value(test: Mapping[str, object], is_deny: bool) -> bool:
    """Return True if a comparison must hold for every value of a repeated header, or False if one value suffices.

    Every value is needed in an allow permission, and one in a deny permission. `Invert` swaps the two cases, because it
    negates the comparison's result afterwards.
    """
    return is_deny == ("Invert" in test)


def values_of(name: str, lines: Sequence[str]) -> tuple[str, set[str]]:
    """Return a header's joined value and its distinct single values."""
    if not is_merged(name):
        return separator(name).join(lines), set(lines)
    # Any comma may be where two lines were joined, unless white space follows: no value starts with that.
    joined = ",".join(filter(None, lines))
    return joined, set(re.split(r",(?![ \t])", joined))


def header_matches(test: Mapping[str, object], lines: Sequence[str], is_deny: bool) -> bool:
    """Return True if a header's lines match `test`. `is_deny` says whether the test belongs to a deny permission.

    Raises BadRequest if the test's regular expression is too expensive to evaluate.
    """
    if is_deny and covers_head(test) and [*lines] == ["HEAD"]:
        return True
    if not lines or "Present" in test:
        return bool(lines) != ("Invert" in test)
    test = with_ascii_host(test)
    name = canonical_name(str(test["Name"]))
    joined, values = values_of(name, lines)
    results = (_value_matches(test, value) for value in {joined, *values})
    if needs_every_value(test, is_deny):
        matches = ("Regex" not in test or len(values) <= REGEX_VALUES_MAX) and all(results)
    else:
        matches = any(results) or any(_value_matches(test, item) for item in _items(name, joined))
        if of_host := host_test(test):
            matches |= any(_value_matches(of_host, one) for value in values for one in _host_spellings(value))
    return matches != ("Invert" in test)


def covers_head(test: Mapping[str, object]) -> bool:
    """Return True if a deny's test of the pseudo-header `:method` matches HEAD because it matches GET."""
    if canonical_name(str(test["Name"])) != ":method" or "Present" in test:
        return False
    return _value_matches(test, "GET") != ("Invert" in test)


def host_test(test: Mapping[str, Any]) -> dict[str, Any]:
    """Return the test to apply to the normalized spellings of a host, or {} if `test` is of another header."""
    if canonical_name(test["Name"]) != "host":
        return {}
    if "Regex" in test:
        return {**test, "Regex": f"(?i){test['Regex']}"}
    ends = {way: _host_spellings(test[way])[1] or test[way] for way in ("Exact", "Suffix") if way in test}
    return {**test, **ends, "IgnoreCase": True}


def _items(name: str, joined: str) -> set[str]:
    between = list_separator(name)
    return {item.strip(" \t") for item in joined.split(between)} - {""} if between else set()


def _host_spellings(host: str) -> tuple[str, str, str]:
    """Return a host as written; without userinfo, trailing dots and the port's leading zeros; and without a port."""
    found = re.search(r":([0-9]*)\Z", host)
    domain = (host[: found.start()] if found else host).rpartition("@")[2].rstrip(".")
    port = found[1].lstrip("0") if found else ""
    return host, f"{domain}:{port}" if port else domain, domain


def _value_matches(test: Mapping[str, Any], value: str) -> bool:
    def folded(text: str) -> bytes:  # like Envoy, IgnoreCase knows only ASCII letters
        data = text.encode(errors="replace")
        return data.lower() if "IgnoreCase" in test else data

    if "Regex" in test:
        return whole_pattern(test["Regex"])(value)
    return any(compare(folded(value), folded(test[way])) for way, compare in COMPARISONS.items() if way in test)
