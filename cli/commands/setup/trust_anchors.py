"""The negative trust anchors that keep systemd-resolved from validating the agent's responses with DNSSEC.

The agent's domains are unsigned, so a validating resolver would respond with SERVFAIL. See dnssec-trust-anchors.d(5).
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from rostra.runtime.parsing.inputs import InputError, read_text

FILE = "/etc/dnssec-trust-anchors.d/rostra.negative"
_DIRECTORIES = ("etc", "run", "usr/local/lib", "usr/lib")
#: systemd-resolved exempts these private domains only while the host defines no negative trust anchor at all.
_BUILT_IN = (
    *("corp", "home", "home.arpa", "internal", "intranet", "lan", "local", "private", "test"),
    *("ipv4only.arpa", "resolver.arpa", "170.0.0.192.in-addr.arpa", "171.0.0.192.in-addr.arpa"),
    *("10.in-addr.arpa", *(f"{second}.172.in-addr.arpa" for second in range(16, 32)), "168.192.in-addr.arpa"),
    "d.f.ip6.arpa",
)


def anchors_for(root: Path, domains: Sequence[str]) -> str:
    """Return the content of FILE for the host whose files are below `root`. Other domains are validated as before."""
    lines = ["; Written by rostra dns setup.", *domains]
    if not any(_anchors(root, "negative")):
        signed = set(_anchors(root, "positive"))
        lines.append("; This file replaces the built-in anchors of systemd-resolved, so it repeats them.")
        lines += [domain for domain in _BUILT_IN if domain not in signed]
    return "".join(f"{line}\n" for line in lines)


def _anchors(root: Path, kind: str) -> Iterator[str]:
    """Yield the domains of the host's own anchors. Of files with the same name, the first directory's applies."""
    files = {
        file.name: file
        for directory in reversed(_DIRECTORIES)
        for file in (root / directory / "dnssec-trust-anchors.d").glob(f"*.{kind}")
    }
    files.pop(Path(FILE).name, None)
    for file in files.values():
        with suppress(InputError):
            words = (line.split() for line in read_text(str(file)).splitlines())
            yield from (one[0].strip('"').rstrip(".").lower() or "." for one in words if one and one[0][0] not in ";#")
