"""Find the JWT requirements in configuration entries, and rewrite them for agents that lack `Word`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rostra.acl.claims import literal
from rostra.mesh.fields import Json, Path

#: The feature level of `Word` and `AllowPreflight`.
WORD_LEVEL = 8
#: The fields that lead to a `JWT` field. Other fields may have keys that users choose.
_PARENTS = ("Sources", "Permissions", "Listeners", "Default", "Override", "Rules", "Services", "Filters")


def holders(part: object, at: Path = ()) -> Iterator[tuple[Path, Json]]:
    """Yield each object with a `JWT` field in a decoded entry, or in a part of one."""
    if isinstance(part, dict):
        if part.get("JWT"):
            yield at, part
        for name in part:
            if name in _PARENTS:
                yield from holders(part[name], (*at, name))
    elif isinstance(part, tuple | list):
        for i, item in enumerate(part):
            yield from holders(item, (*at, i))


def claims_of(holder: Json) -> Iterator[tuple[Path, Json]]:
    for i, provider in enumerate(holder["JWT"]["Providers"]):
        for j, claim in enumerate(provider.get("VerifyClaims", ())):
            yield ("JWT", "Providers", i, "VerifyClaims", j), claim


def newer_field(part: object) -> str:
    """Name a field that needs `WORD_LEVEL`, or return ""."""
    for _, holder in holders(part):
        if any("Word" in claim for _, claim in claims_of(holder)):
            return "Word"
        if "AllowPreflight" in holder["JWT"]:
            return "AllowPreflight"
    return ""


def effect_on_older_agents(entry: Json) -> str:
    """Describe how agents below `WORD_LEVEL` deviate from an entry, or return ""."""
    for _, holder in holders(entry):
        is_typed = any(literal(claim.get("Value", "")) is not None for _, claim in claims_of(holder))
        if is_typed and holder.get("Action") == "deny":
            return "do not apply a deny to a boolean or numeric claim, unless it has Word instead of Value"
    if field := newer_field(entry):
        return f"refuse the requests that depend on {field}"
    return ""


def without_words(part: Any) -> Any:
    """Return a copy of an entry or part that allows no more than the original, even if its reader ignores `Word`.

    In a deny, every token is taken to have the word. Anywhere else, no token is.
    """
    if isinstance(part, tuple | list):
        return tuple(map(without_words, part))
    if not isinstance(part, dict):
        return part
    copy = part | {name: without_words(value) for name, value in part.items() if name in _PARENTS}
    if jwt := part.get("JWT"):
        is_deny = part.get("Action") == "deny"
        copy["JWT"] = jwt | {"Providers": tuple(_stricter(one, is_deny) for one in jwt["Providers"])}
    return copy


def _stricter(provider: Json, is_deny: bool) -> Json:
    claims = provider.get("VerifyClaims", ())
    kept = tuple(claim for claim in claims if "Word" not in claim)
    if len(kept) == len(claims):
        return provider
    impossible = {"Path": ("",), "Value": "Word needs a newer agent"}
    return provider | {"VerifyClaims": kept if is_deny else (impossible,)}
