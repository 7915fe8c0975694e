"""Find the hosts of ingress gateways that the name constraints of the mesh CA forbid.

The CA leaves such a name out of a leaf, because peers would otherwise reject the whole leaf. The gateway's clients
could then not verify that host, so a change of an entry or of the CA that adds such a host is refused.
"""

from collections.abc import Iterable

from rostra.mesh.entries import key_of
from rostra.mesh.fields import Json
from rostra.mesh.gateways import INGRESS, hosts_with_leaf
from rostra.runtime.tls.name_constraints import violation
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.mesh.config_entry import entries_of, find_entry
from rostra.wire.errors import BadRequest

REMEDY = "remove the host, give it a certificate of its own with TLS.SDS, or use a CA that permits it"


def check_entries(tables: Lookups, entries: Iterable[Json]) -> None:
    """Raise BadRequest if one of these entries adds a host that the active root or the next one forbids."""
    for entry in (one for one in entries if one["Kind"] == INGRESS):
        rotation = tables.rotation.get("")
        for root in (
            one for one in tables.roots.rows.values() if one.active or (rotation and rotation.next_id == one.id)
        ):
            stored = find_entry(tables, key_of(entry))
            _refuse_added(_forbidden([entry], root), _forbidden([stored] if stored else [], root))


def check_root(tables: Tables, root: RootRow, active: RootRow) -> None:
    """Raise BadRequest if `root` forbids a host that the active root permits."""
    _refuse_added(forbidden_hosts(tables, root), forbidden_hosts(tables, active))


def forbidden_hosts(tables: Tables, root: RootRow) -> dict[tuple[str, str], str]:
    """Describe each stored host that `root` forbids, by gateway and host."""
    return _forbidden(entries_of(tables, INGRESS), root)


def _forbidden(gateways: Iterable[Json], root: RootRow) -> dict[tuple[str, str], str]:
    chain = (*root.intermediates_pem, root.cert_pem)
    found = {}
    for gateway in gateways:
        for host in hosts_with_leaf(gateway):
            if why := violation(host, chain):
                found[gateway["Name"].lower(), host] = (
                    f"{INGRESS}/{gateway['Name']}: the mesh CA cannot certify the host {host}, because {why}"
                )
    return found


def _refuse_added(after: dict[tuple[str, str], str], before: dict[tuple[str, str], str]) -> None:
    for key, problem in after.items():
        if key not in before:
            raise BadRequest(f"{problem}: {REMEDY}")
