"""The routes of the HTTP API, by resource. Each module has `ROUTES`, and `agent/api/routes.py` lists the modules."""

from functools import partial

from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Route

#: Declares a route that `?dc=` does not apply to. Unless `query` is given, it takes only the common parameters.
no_dc_route = partial(Route, query=parameters(), datacenter=False)
