"""The ACL token that `rostra services register -create-token` gives to a service instance.

Its AccessorID is derived from the node name and the service ID, so an instance never has more than one such token. The
agent stores the secret with the registration and never shows it. A re-registration keeps the existing token if it has
the required service identities, because deleting the token would interrupt the instance's proxy.

At a secondary the token is local, so that it can be created while the primary is unreachable. It then has another
AccessorID, because the primary may have a node and a service of the same names.
"""

import uuid
from contextlib import suppress

from msgspec import Struct

from rostra.acl.templates import NAME
from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.sites.replication import replication_status
from rostra.agent.definitions.definition import SIDECAR_SUFFIX, ServiceDefinition
from rostra.agent.registration.local import LocalAgent
from rostra.server.state.access.acl import DeleteToken, SetToken, TokenRow
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.rows import read_row
from rostra.wire.caller import Caller
from rostra.wire.conventions.local_accessor import local_accessor, service_accessor
from rostra.wire.errors import BadRequest, Denied, NotFound
from rostra.wire.methods.acl import ACL_EXPLAIN, ACL_TOKEN, Permission


class ServiceToken(Struct, frozen=True):
    """The ACL token that one service instance should have. `names` are the names of the token's service identities."""

    accessor: str
    description: str
    service_id: str
    names: tuple[str, ...]

    @classmethod
    def of(cls, wanted: ServiceDefinition, local: LocalAgent) -> ServiceToken:
        """Describe the token for a service definition. Raises BadRequest if the definition cannot have one."""
        row = wanted.row
        node = local.node
        if wanted.token:
            raise BadRequest("the definition has a token already: remove it, or omit -create-token")
        names = tuple(sorted({row.name, mesh_destination(row) or row.name}))
        for other in local.inventory.services_like(row.id):  # replacing it would take service:write on its name, too
            if not {other.row.name, mesh_destination(other.row) or other.row.name} <= set(names):
                raise BadRequest(f"the ID {row.id!r} is in use by service {other.row.name}: deregister it first")
        for name in names:
            if not NAME.fullmatch(name):
                raise BadRequest(
                    f"cannot create a token for {name!r}: a service identity's name has only lower-case letters,"
                    " digits, - and _. Create a token with a policy, and put it in the definition"
                )
        return cls(service_accessor(node, row.id), f"service {row.id} on node {node}", row.id, names)

    @property
    def local_accessor(self) -> str:
        return local_accessor(self.accessor)

    async def present_secret(self, local: LocalAgent, servers: Servers) -> str:
        """Return the secret with which the instance is registered or draining, if it can be reused, or else "".

        It can be reused if its token still exists, has this AccessorID, and has all the required service identities.
        """
        service = local.with_draining.get(self.service_id) or local.drains.proxies.get(self.service_id + SIDECAR_SUFFIX)
        if service is None or not service.token:
            return ""
        await servers.barrier("default")  # a follower may not have heard of a new or deleted token yet
        try:
            found = await servers.call(ACL_TOKEN, {}, caller=Caller(service.token))
        except Denied:
            return ""
        row = read_row(TokenRow, found["token"])
        has_names = {one[1] for one in row.identities if one[0] == "service"} >= set(self.names)
        return service.token if row.accessor in (self.accessor, self.local_accessor) and has_names else ""

    async def create(self, servers: Servers, caller: Caller) -> str:
        """Create the ACL token and return its secret. Any earlier token of this service instance is deleted. The caller
        needs `acl:write`.
        """
        secret = str(uuid.uuid4())
        token = {"description": self.description, "identities": tuple(("service", name, ()) for name in self.names)}
        status = await replication_status(servers, caller)
        if status["primary"]:
            # A secondary would send the deletion of an unknown token to the primary.
            await servers.barrier("default")
            asked = Permission(resource="acl", name="", verb="read", accessor=self.local_accessor)
            with suppress(NotFound):  # the token does not exist
                await servers.call(ACL_EXPLAIN, asked, caller=caller)
                await servers.write(DeleteToken(self.local_accessor), caller=caller)
        if status["is_follower"]:
            await servers.write(
                SetToken(self.local_accessor, {**token, "is_local": True}, secret=secret), caller=caller
            )
        else:
            await servers.write(DeleteToken(self.accessor), caller=caller)
            await servers.write(SetToken(self.accessor, token, secret=secret), caller=caller)
        await servers.barrier("default")
        return secret
