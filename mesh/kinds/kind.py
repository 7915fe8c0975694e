"""The declaration of a configuration entry kind: its fields, ACL permissions, and the services it refers to."""

from collections.abc import Callable, Iterable, Iterator

from rostra.acl.authorizer import Authorizer
from rostra.mesh.fields import Field, Json, MapOf, Rule, Table, Text, Unread
from rostra.mesh.kinds.parts import NAME, TENANCY
from rostra.mesh.support import (
    CONTROL_PLANE,
)

#: A permission check that receives the entry's name.
May = Callable[[Authorizer, str], bool]

#: Pairs of read and write permission checks.
OF_SERVICE: tuple[May, May] = (lambda can, name: can.service_read(name), lambda can, name: can.service_write(name))
OF_MESH: tuple[May, May] = (lambda can, _: can.mesh_read(), lambda can, _: can.mesh_write())
OF_GATEWAY: tuple[May, May] = (OF_SERVICE[0], OF_MESH[1])
#: Readable by anyone, because every proxy needs these entries.
PUBLIC: tuple[May, May] = (lambda can, _: True, OF_MESH[1])


def _meta(meta: Json) -> Iterator[str]:
    for key, value in meta.items():
        if len(key.encode()) > 128:
            yield f'Meta key "{key[:256]}" exceeds maximum length 128'
        if len(value.encode()) > 512:
            yield f'Meta value for key "{key[:256]}" exceeds maximum length 512'


#: The fields that all kinds have.
EVERY_ENTRY = (
    Field("Meta", MapOf(Text(), count_max=64), "Notes for people and tools.", rule=_meta, support=CONTROL_PLANE),
    *TENANCY,
    *(
        Field(name, Unread(), "Set by the servers.", support=CONTROL_PLANE)
        for name in ("Hash", "Status", "CreateIndex", "ModifyIndex")
    ),
)


class Kind:
    """One kind of configuration entry, such as service-router.

    If `only_name` is set, the kind can have only one entry, which has that name. `services(entry)` returns the services
    to which an entry sends traffic.
    """

    def __init__(
        self,
        name: str,
        help: str,
        *fields: Field,
        since: str,
        permissions: tuple[May, May],
        rule: Rule | None = None,
        only_name: str = "",
        takes_wildcard: bool = False,
        services: Callable[[Json], Iterable[str]] = lambda _: (),
        unsupported: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.help = help
        self.fields = fields
        self.since = since
        self.may_read, self.may_write = permissions
        self.only_name = only_name
        self.takes_wildcard = takes_wildcard
        self.services = services
        self.table = Table(
            Field("Kind", Text(name), "The kind of this entry.", required="Kind is required", support=CONTROL_PLANE),
            Field(
                "Name",
                NAME,
                "What it is about.",
                rule=self._name,
                required="" if only_name else "Name is required",
                support=CONTROL_PLANE,
            ),
            *fields,
            *EVERY_ENTRY,
            rule=rule,
            unsupported=unsupported,
        )

    def _name(self, name: str) -> Iterator[str]:
        if self.only_name and name != self.only_name:
            yield f'invalid name ("{name}"), only "{self.only_name}" is supported'
        elif name == "*" and not self.takes_wildcard:
            yield f"{self.name} name must be the name of a service, and not a wildcard"
        elif "*" in name and name != "*":
            yield "Name: wildcard character '*' cannot be used with partial values"
