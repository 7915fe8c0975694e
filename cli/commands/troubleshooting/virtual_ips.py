"""Find the services whose names hash to the same virtual IP, for `rostra doctor`."""

from collections.abc import Iterator

from rostra.cli.api import Client, path

_SIDECAR_SUFFIX = "-sidecar-proxy"


def address_collisions(client: Client) -> Iterator[tuple[str, str]]:
    """Yield a finding and its remedy for each service that had to yield its virtual IP. Raises Failed."""
    from rostra.mesh.virtual import collisions, oldest_first, spare_address, virtual_address

    def create_indexes(name: str) -> Iterator[int]:
        for one in (name, name + _SIDECAR_SUFFIX):
            yield from (row["CreateIndex"] for row in client.get(path("catalog", "service", one)))

    names = client.get(path("catalog", "services"))
    for group in collisions(name.lower().removesuffix(_SIDECAR_SUFFIX) for name in names):
        first, *later = oldest_first(group, create_indexes)
        for name in later:
            found = f"{name} has the virtual IP {spare_address(name)}, because {first} has {virtual_address(name)}"
            yield found, f"Rename {name}. Until then, both addresses can change when the older instances are replaced."
