"""Refuse a deny that is no intention, if one of its names evidently matches no service."""

from rostra.agent.api.entries.validation import service_names
from rostra.agent.http.routing import Request
from rostra.mesh.ineffective import odd_name
from rostra.wire.errors import BadRequest


async def refuse_odd_names(request: Request, source: str, destination: str) -> None:
    """Raise BadRequest for a list or a padded name, unless the catalog has a service of exactly that name."""
    for name in (source, destination):
        if (odd := odd_name(name, ())) and odd.service.lower() not in await service_names(request):
            raise BadRequest(f"the deny is refused: {odd.reason}")
