"""The RPC method with which agents ask for the mesh endpoints of services of a federated datacenter."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import Method

#: An agent repeats its request this often.
WANT_EVERY_S = 120.0
#: The servers stop importing a service that nobody has asked for in this time.
WANT_EXPIRES_S = 900.0
#: The limit on the services in one request.
WANT_SERVICES_MAX = 256


class ImportsWanted(TypedDict):
    site: str
    services: Sequence[str]


#: Needs `service:read` on each service. Idempotent.
IMPORTS_WANT = Method[ImportsWanted, None]("imports.want")
