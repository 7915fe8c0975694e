"""Find the JWT requirements in configuration entries."""

from collections.abc import Iterator

from rostra.mesh.fields import Json, Path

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
