"""Convert the `TLS` block of the `mesh` entry to settings that Python's `ssl` module can apply.

That module can limit a context to only one key exchange group, and in some versions only to a NIST curve.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from rostra.connect_proxy.snapshot import TlsSettings
from rostra.wire.values.ciphers import CIPHERS

#: By the entry's names, in order of preference.
_CURVES = {"P-256": "prime256v1", "P-384": "secp384r1", "P-521": "secp521r1"}
_ENVOYS_DEFAULT_CURVES = ("X25519", "P-256")
_OPPOSITE = {"Incoming": "Outgoing", "Outgoing": "Incoming"}


def tls_settings(block: Mapping[str, Any], direction: str) -> TlsSettings | None:
    """Return the settings for "Incoming" or "Outgoing", if any. Versions before TLS 1.2 are never used."""
    given = block.get(direction)
    if not given:
        return None
    return TlsSettings(
        "TLSv1_3" if given.get("TLSMinVersion") == "TLSv1_3" else "TLSv1_2",
        "TLSv1_3" if given.get("TLSMaxVersion", "TLS_AUTO") in ("TLS_AUTO", "TLSv1_3") else "TLSv1_2",
        tuple(CIPHERS.get(name, name) for name in given.get("CipherSuites", ())),
        _curve(block, direction),
    )


def tls_problems(block: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each list of curves that cannot be applied."""
    for direction in _OPPOSITE:
        if block.get(direction, {}).get("ECDHCurves") and not _curve(block, direction):
            yield (
                f"mesh: TLS.{direction}.ECDHCurves has no effect in the built-in proxy: list one of "
                f'{", ".join(_CURVES)} in both directions, or set proxy.tcp_engine = "envoy"'
            )


def _curve(block: Mapping[str, Any], direction: str) -> str:
    """Choose a listed curve that the other end supports too, or return ""."""
    own = set(block[direction].get("ECDHCurves", ()))
    common = own.intersection(block.get(_OPPOSITE[direction], {}).get("ECDHCurves", _ENVOYS_DEFAULT_CURVES))
    return next((curve for name, curve in _CURVES.items() if name in (common or own)), "")
