"""The value of `offline_start.key_prefixes`."""

from __future__ import annotations

from rostra.agent.definitions.values import TEXTS

PREFIXES_MAX = 32
PREFIX_CHARS_MAX = 512


def _read(value: object) -> tuple[str, ...]:
    prefixes = tuple(dict.fromkeys(TEXTS.read(value)))
    if len(prefixes) > PREFIXES_MAX:
        raise ValueError(f"must have at most {PREFIXES_MAX} prefixes")
    if any(prefix.startswith("/") or "*" in prefix or not 0 < len(prefix) <= PREFIX_CHARS_MAX for prefix in prefixes):
        raise ValueError(
            f'must have prefixes such as "config/": 1 to {PREFIX_CHARS_MAX} characters, without "*" or a leading "/"'
        )
    return prefixes


KEY_PREFIXES = TEXTS._replace(read=_read)
