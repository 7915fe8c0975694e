"""Login handlers, which exchange a JWT or an OIDC authorization code for an ACL token.

`identity_provider.py` talks to the providers, in threads. Servers store nothing between the two steps of an OIDC login
(the authorization URL and the callback). The login's data travels in the OAuth `state` parameter instead, encrypted
with a key that all servers have, so any server can handle the callback.
"""

import asyncio
import base64
import hashlib
import hmac
import json
import math
import re
import secrets
import time
import uuid
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from rostra.acl.auth_method import (
    BadMethod,
    LoginRejected,
    MappedClaims,
    Settings,
    attributes,
    bind_variables,
    read_settings,
)
from rostra.runtime.clients.http_client import Unreachable
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.single_flight import SingleFlight
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.observability.escape import escape
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.methods.binding_rules import BindingRules
from rostra.server.methods.identity_provider import PROVIDER_S, ErrorResponse, Providers, User
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, acl_write, anyone, handle, method_table
from rostra.server.state.access.acl import ANONYMOUS, LINKS_MAX, DeleteTokens, SetToken, begun
from rostra.server.state.access.auth_method import MethodRow, token_name, token_ttl_ms
from rostra.server.state.federation.primary_owned import is_own_token
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.acl import (
    ACL_CHECK_METHOD,
    ACL_LOGIN,
    ACL_LOGOUT,
    ACL_OIDC_CALLBACK,
    ACL_OIDC_URL,
    AuthMethod,
    Login,
    NewToken,
    OidcCallback,
    OidcStart,
)
from rostra.wire.reasons import Reason

if TYPE_CHECKING:
    from cryptography.fernet import Fernet

log = get("acl")

BEARER_CHARS_MAX = 16_384
META_MAX = 32
#: A subject keeps this much of each claim. It is the limit of `sub` in OpenID Connect.
CLAIM_CHARS_MAX = 255
#: The length limit of a list of claim names in a message.
NAMES_CHARS_MAX = 1000
#: Logins of one auth method that may be pending.
WAITING_MAX = 64
#: The size of the thread pool that only logins use.
THREADS = 8
#: How long a login waits for a thread. An agent gives up after 10 s.
TURN_S = 6.0
#: The shortest time between the Raft entries of logouts, each of which invalidates all agents' caches.
TOGETHER_S = 0.5
#: How long a user has to complete a login in the browser.
STATE_S = 600


class Logins:
    """Handlers for login and logout. `wall()` returns seconds since 1970.

    At a secondary, `log_out_at_primary` deletes the caller's global token.
    """

    def __init__(
        self,
        node: ServerNode,
        authorizers: TokenAuthorizers,
        spawn: Callable[..., asyncio.Task[None]],
        log_out_at_primary: Callable[[Caller], Awaitable[None]],
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._node = node
        self._authorizers = authorizers
        self._wall = wall
        self._log_out_at_primary = log_out_at_primary
        self._providers = Providers()
        self._threads = SideThreads(THREADS, "login")
        #: By auth method: its pending logins, and a semaphore that keeps one provider from taking all threads.
        self._waiting: dict[str, int] = {}
        self._turns: dict[str, asyncio.Semaphore] = {}
        self._refusals = RateLimited(log, 10.0)
        self._leaving: set[str] = set()
        self._left_at = -math.inf
        self._left: SingleFlight[None] = SingleFlight(lambda _: self._leave(), spawn)
        self.table = method_table(
            handle(ACL_CHECK_METHOD, self.check_method, acl_write),
            handle(ACL_LOGIN, self.login, anyone),
            handle(ACL_LOGOUT, self.logout, anyone),
            handle(ACL_OIDC_URL, self.oidc_url, anyone),
            handle(ACL_OIDC_CALLBACK, self.oidc_callback, anyone),
        )

    async def check_method(self, peer: Peer, args: AuthMethod, caller: Caller | None) -> Done:
        try:
            settings = read_settings(str(args["type"]), dict(args["config"]))
            await self._threads.run(self._providers.check, settings, time.monotonic() + PROVIDER_S)
        except Unreachable as e:
            name = "OIDCDiscoveryURL" if args["config"].get("OIDCDiscoveryURL") else "JWKSURL"
            raise BadRequest(f"Invalid Auth Method: error checking {name}: {e}") from None
        except BadMethod as e:
            raise BadRequest(f"Invalid Auth Method: {e}") from None
        return ()

    async def login(self, peer: Peer, args: Login, caller: Caller | None) -> NewToken:
        method = self._method(args, "jwt")
        bearer = _text(args, "bearer", BEARER_CHARS_MAX)
        settings = read_settings(method.type, method.config or {})
        claims = await self._claims(method, self._providers.verify, settings, bearer, self._wall())
        return await self._token(method, settings, claims, args.get("meta") or {})

    async def logout(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Done:
        row = self._authorizers.token(caller or Caller())
        if row.accessor == ANONYMOUS:
            raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)
        if not row.method:
            raise Denied("Permission denied: only a token created by a login can log out")
        if not is_own_token(self._node.tables, row):
            await self._log_out_at_primary(caller or Caller())
            return ()
        self._leaving.add(row.accessor)
        await self._left.join()
        return ()

    async def _leave(self) -> None:
        await asyncio.sleep(self._left_at + TOGETHER_S - time.monotonic())
        self._left_at = time.monotonic()
        self._node.set_audit_caller(None)  # the batch is not the work of the caller that started it
        leaving = tuple(self._leaving)
        if leaving:
            try:
                await self._node.own_write(DeleteTokens(leaving))
            except Conflict:  # this site has become a secondary, and would refuse every later batch with these tokens
                self._leaving.difference_update(leaving)
                raise
            self._leaving.difference_update(leaving)

    # -- over a browser (OpenID Connect Core 1.0, 3.1, with RFC 7636) -----------------------------------------------

    async def oidc_url(self, peer: Peer, args: OidcStart, caller: Caller | None) -> str:
        method = self._method(args, "oidc")
        settings = read_settings(method.type, method.config or {})
        redirect = _text(args, "redirect", 2048)
        meta = args.get("meta") or {}
        if not _text(args, "nonce", 1024):
            raise BadRequest("missing ClientNonce: without it, anyone who sees the response could complete the login")
        if not _is_allowed(redirect, settings.redirects):
            raise BadRequest(f"unauthorized redirect_uri: {redirect[:200]}: it is not in AllowedRedirectURIs")
        provider = await self._claims(method, self._providers.discovery, settings)
        verifier = secrets.token_urlsafe(48)
        nonce = secrets.token_urlsafe(24)
        kept = [method.name, redirect, verifier, nonce, _digest(_text(args, "nonce", 1024)), _checked(meta)]
        asked = {
            "response_type": "code",
            "client_id": settings.client_id,
            "redirect_uri": redirect,
            "scope": " ".join(dict.fromkeys(("openid", *settings.scopes))),
            "state": self._seal().encrypt(json.dumps(kept).encode()).decode(),
            "nonce": nonce,
        }
        if settings.acr_values:
            asked["acr_values"] = " ".join(settings.acr_values)
        if settings.uses_pkce:
            challenge = hashlib.sha256(verifier.encode()).digest()
            asked["code_challenge"] = base64.urlsafe_b64encode(challenge).decode().rstrip("=")
            asked["code_challenge_method"] = "S256"
        at = str(provider.get("authorization_endpoint", ""))
        return f"{at}{'&' if '?' in at else '?'}{urlencode(asked)}"

    async def oidc_callback(self, peer: Peer, args: OidcCallback, caller: Caller | None) -> NewToken:
        from cryptography.fernet import InvalidToken

        try:
            state = _text(args, "state", 8192).encode()
            name, redirect, verifier, nonce, of_client, meta = json.loads(self._seal().decrypt(state, STATE_S))
        except InvalidToken, ValueError:
            raise Denied(f"Permission denied: the login is older than {STATE_S} s, or was not started here") from None
        method = self._method(args, "oidc")
        if method.name != name or not hmac.compare_digest(of_client, _digest(_text(args, "nonce", 1024))):
            raise Denied("Permission denied: the login was started by another client, or with another auth method")
        settings = read_settings(method.type, method.config or {})
        form = {
            "grant_type": "authorization_code",
            "code": _text(args, "code", 8192),
            "redirect_uri": redirect,
        }
        if settings.uses_pkce:
            form["code_verifier"] = verifier
        user: User = await self._claims(method, self._providers.exchange, settings, form, nonce, self._wall)
        return await self._token(method, settings, user.claims, meta, user.userinfo_error)

    def _seal(self) -> Fernet:
        from cryptography.fernet import Fernet

        store = self._node.store
        key = bytes.fromhex(begun(store.tables).key)
        if store.tables.primary.rows:  # secondaries know the hash key, so add a secret that never leaves this site
            key += (store.secret("cluster-ca") or "").encode()
        return Fernet(base64.urlsafe_b64encode(hmac.digest(key, b"state of a login", "sha256")))

    # -- what both have -------------------------------------------------------------------------------------------

    def _method(self, args: Arguments, type_: str) -> MethodRow:
        found = self._node.store.tables.methods.get(_text(args, "method", 128))
        if found is None:
            raise Denied("ACL not found: there is no such auth method", Reason.UNKNOWN_TOKEN)
        if found.type != type_:
            raise BadRequest(f"auth method {found.name} is of type {found.type}, not {type_}")
        if found.locality == "global" and (primary := self._node.followed):
            raise BadRequest(
                f"auth method {found.name} creates global tokens, which only the primary datacenter can do:"
                f" log in at {primary}, or set the method's TokenLocality to local"
            )
        return found

    async def _claims[T](self, method: MethodRow, ask: Callable[..., T], *args: object) -> T:
        """Run the blocking identity provider call `ask(*args, deadline)` in a thread, and return its result.

        Raises Denied if the provider fails or rejects the login. One auth method may use only half of the threads, so
        that an unresponsive provider does not delay other auth methods.
        """
        deadline = time.monotonic() + PROVIDER_S
        turns = self._turns.setdefault(method.name, asyncio.Semaphore(THREADS // 2))
        if self._waiting.get(method.name, 0) >= WAITING_MAX:
            raise Denied(f"too many logins by {method.name} at once: try again in a moment")
        self._waiting[method.name] = self._waiting.get(method.name, 0) + 1
        try:
            async with asyncio.timeout(TURN_S):
                await turns.acquire()
            try:
                return await self._threads.run(ask, *args, deadline)
            finally:
                turns.release()
        except TimeoutError:
            raise Denied(
                f"too many logins are waiting for the identity provider of {method.name}: try again later"
            ) from None
        except (LoginRejected, BadMethod) as e:
            self._refusals.warn("a login was refused", key=method.name, method=method.name, reason=str(e))
            raise Denied(str(e)) from None
        except ErrorResponse as e:
            self._refusals.warn(
                "an identity provider sent an error", key=method.name, method=method.name, reason=str(e)
            )
            raise Denied(f"the identity provider of {method.name} sent an error: {e}") from None
        except Unreachable as e:
            self._refusals.warn("cannot reach an identity provider", key=method.name, method=method.name, reason=str(e))
            raise Denied(f"the identity provider of {method.name} cannot be reached: {e}") from None
        finally:
            self._waiting[method.name] -= 1
            if not self._waiting[method.name]:
                del self._waiting[method.name]
                del self._turns[method.name]

    async def _token(
        self, method: MethodRow, settings: Settings, claims: dict[str, Any], meta: object, userinfo_error: str = ""
    ) -> NewToken:
        if settings.is_verbose:
            log.debug("claims of a login", method=method.name, claims=json.dumps(claims)[:BEARER_CHARS_MAX])
        try:
            mapped = attributes(settings, claims)
        except LoginRejected as e:
            raise Denied(str(e)) from None
        withheld, reason = _withheld(settings, claims, mapped, userinfo_error)
        missing = ",".join(withheld.values())
        if reason:  # not rate-limited: only a user whom the provider has authenticated can cause it
            about = {"method": method.name, "subject": str(claims.get("sub", ""))[:200], "missing": missing}
            log.warn("login with incomplete claims", **about, reason=reason)
        why = f" (claims that did not arrive: {missing}; {reason})" if missing else ""
        variables = bind_variables(settings, mapped["value"])
        rules = BindingRules(self._node, self._authorizers, method, mapped, variables, frozenset(withheld))
        links = await _links(rules, why)
        if not any(links.values()):
            raise self._no_match(method, claims, why or _absent_claims(method, settings, claims, mapped))
        suffix = f": {json.dumps(_checked(meta), separators=(',', ':'))}" if meta else ""
        token = {
            "description": f"token created via login{suffix}",
            "is_local": method.locality != "global",
            "method": method.name,
            **links,
        }
        if name := token_name(method, variables):
            token["name"] = name
        secret = str(uuid.uuid4())
        accessor = str(uuid.uuid4())
        subject = _subject(method, settings, claims)
        if subject:
            token["subject"] = subject
        self._node.set_audit_login(accessor, subject)
        made = await self._node.own_write(SetToken(accessor, token, secret=secret, ttl_ms=token_ttl_ms(method)))
        log.info("login", method=method.name, accessor=accessor, subject=subject)
        return {"token": made, "secret": secret}

    def _no_match(self, method: MethodRow, claims: Mapping[str, object], why: str) -> Denied:
        """Log a login that no binding rule matches, with the names of its claims, and return its error."""
        reason = f"no binding rule of {method.name} matches the token's claims{why}"
        about = {"subject": str(claims.get("sub", ""))[:200], "claims": ",".join(sorted(claims))[:NAMES_CHARS_MAX]}
        self._refusals.warn("a login was refused", key=method.name, method=method.name, reason=reason, **about)
        return Denied(f"Permission denied: {reason}")


async def _links(rules: BindingRules, why_unknown: str) -> dict[str, tuple[object, ...]]:
    """Return the policies, roles and identities of a login's token. Raises Denied."""
    token, undecided = await rules.node.read(rules.evaluate)
    count = len(token.policies) + len(token.roles) + len(token.identities)
    if count > LINKS_MAX:
        raise Denied(f"the binding rules of {rules.method.name} give more than {LINKS_MAX} links")
    async for rule in each_in_slices(undecided if count else ()):
        if await rules.may_restrict(rule, token):
            raise Denied(
                f"Permission denied: binding rule {rule.id} of {rules.method.name} may restrict this login, and cannot"
                f" be evaluated{why_unknown}. Try again, or have the provider add these claims to the ID token"
            )
    return {"policies": token.policies, "roles": token.roles, "identities": token.identities}


def _subject(method: MethodRow, settings: Settings, claims: Mapping[str, object]) -> str:
    """Name the user of verified claims as `METHOD:SUB (EMAIL)`, or return "" if they have neither part.

    The address is included only if the auth method maps it, and the provider does not call it unverified.
    """
    user = escape(str(claims.get("sub") or ""))[:CLAIM_CHARS_MAX]
    email = claims.get("email")
    is_mapped = "email" in settings.claims or "/email" in settings.claims
    if email and is_mapped and claims.get("email_verified") not in (False, "false"):
        user += f" ({escape(str(email))[:CLAIM_CHARS_MAX]})"
    return f"{method.name}:{user}" if user else ""


def _missing(settings: Settings, mapped: MappedClaims) -> dict[tuple[str, ...], str]:
    """Return the names of the mapped claims that a login lacks, by selector path."""
    return {
        (kind, name): claim
        for kind, mappings, found in (
            ("value", settings.claims, mapped["value"]),
            ("list", settings.lists, mapped["list"]),
        )
        for claim, name in mappings.items()
        if name not in found
    }


def _absent_claims(method: MethodRow, settings: Settings, claims: Mapping[str, object], mapped: MappedClaims) -> str:
    """Name the mapped claims that a login lacks, and the likely remedy, as a suffix of an error. Return "" if none."""
    absent = [*_missing(settings, mapped).values()]
    if not absent:
        return ""
    if dotted := next((name for name in absent if isinstance(claims.get(name.partition(".")[0]), dict)), ""):
        remedy = f"map a nested claim as /{dotted[:CLAIM_CHARS_MAX].replace('.', '/')}"
    elif method.type == "oidc":
        remedy = "check OIDCScopes, and that the provider adds them to the ID token or userinfo"
    else:
        remedy = "check that the provider adds them to the JWT"
    return f" (absent claims: {', '.join(absent)[:NAMES_CHARS_MAX]}; {remedy})"


def _withheld(
    settings: Settings, claims: Mapping[str, object], mapped: MappedClaims, userinfo_error: str
) -> tuple[dict[tuple[str, ...], str], str]:
    """Return the mapped claims that the provider failed to deliver, and the reason why.

    The result maps a selector path, such as ("list", "groups"), to the claim's name. These claims are unknown rather
    than absent. If they were treated as absent, `"contractors" not in list.groups` would match a contractor.
    """
    missing = _missing(settings, mapped)
    if userinfo_error:
        return missing, f"userinfo failed: {userinfo_error}"
    referenced = claims.get("_claim_names")  # OpenID Connect Core 5.6.2, as for a user with very many groups
    if isinstance(referenced, dict):
        withheld = {path: claim for path, claim in missing.items() if _top_level_name(claim) in referenced}
        if withheld:
            return withheld, "the provider sent aggregated or distributed claims (_claim_names), which are not resolved"
    return {}, ""


def _top_level_name(claim: str) -> str:
    """Return the name of the top-level claim that `claim` refers to. For a JSON pointer, that is its first segment."""
    return claim.split("/")[1].replace("~1", "/").replace("~0", "~") if claim.startswith("/") else claim


def _is_allowed(redirect: str, allowed: tuple[str, ...]) -> bool:
    """Check a redirect URI against the allowed ones. For loopback, any port matches (RFC 8252, 7.3)."""
    if redirect in allowed:
        return True

    def without_port(uri: str) -> str:
        return re.sub(r"^(http://(?:127\.0\.0\.1|\[::1\]|localhost))(?::\d{1,5})?(?=/|$)", r"\1", uri)

    bare = without_port(redirect)
    return bare != redirect and bare in map(without_port, allowed)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _checked(meta: object) -> dict[str, str]:
    if not isinstance(meta, dict) or len(meta) > META_MAX:
        raise BadRequest(f"Meta must be a map of at most {META_MAX} strings")
    if not all(isinstance(one, str) and len(one) <= 256 for pair in meta.items() for one in pair):
        raise BadRequest("Meta must be a map of strings with at most 256 characters")
    return meta


def _text(args: Arguments, name: str, chars_max: int) -> str:
    value = args.get(name, "")
    if not isinstance(value, str) or len(value) > chars_max:
        raise BadRequest(f"{name} must be a string of at most {chars_max} characters")
    return value
