"""Makes new tokens and logouts work in both clusters, although the leader copies them only a moment later."""

from __future__ import annotations

import asyncio
import gzip
import time
from contextlib import suppress

import orjson

from rostra.agent.front.consul import ConsulAgent
from rostra.agent.front.home import Home, Send
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Response
from rostra.wire.errors import RostraError

#: How long a request waits for the leader to copy a token to Consul, or to delete it there.
TOKEN_COPY_S = 8.0
_LOGOUT = "/v1/acl/logout"
TOKEN_ROUTES = ("/v1/acl/login", "/v1/acl/oidc/callback", "/v1/acl/token", "/v1/acl/token/{id}/clone", _LOGOUT)


async def settle_token(
    consul: ConsulAgent, home: Home, path: str, request: Request, response: Response, to_rostra: Send
) -> Response:
    """Return the response for one of `TOKEN_ROUTES` once Consul agrees with it. `response` is that of the home."""
    if path != _LOGOUT and not home.is_consul and response.status == 200:
        body = gzip.decompress(response.body) if "Content-Encoding" in response.headers else response.body
        await await_token(consul, orjson.loads(body)["SecretID"])
    elif path == _LOGOUT and home.is_consul and response.status == 403:
        # After the way back, only Rostra knows that the token is from a login. The leader then deletes the copy.
        with suppress(HttpError, RostraError):
            of_rostra = await to_rostra(request)
            if of_rostra.status == 200 and await await_token(consul, request.own_token, exists=False):
                return of_rostra
    return response


async def await_token(consul: ConsulAgent, token: str, *, exists: bool = True) -> bool:
    """Wait until Consul's servers have, or no longer have, a token. Return False if that cannot be confirmed.

    Consul's agent would cache a token as unknown if it were used any earlier.
    """
    before, after = (403, 200) if exists else (200, 403)
    until = time.monotonic() + TOKEN_COPY_S
    with suppress(RostraError):
        while (status := (await consul.ask("/v1/acl/token/self", token)).status) == before and time.monotonic() < until:
            await asyncio.sleep(0.1)
        return status == after
    return False
