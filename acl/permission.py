"""L7 intentions: authorize one HTTP request by its path, method, headers and JWT claims.

`intention.py` finds the deciding intention. Its permissions, which are maps as in a service-intentions entry, are tried
in order, and the first match applies. If none matches, the default policy decides. But a list that ends with an allow
cancels no deny of lower precedence: see `with_fallback`.

Applications interpret `//`, `..`, `%2F` and `;` differently, so a request is allowed only if every possible
interpretation ("reading") of its path is allowed. `headers.py` does the same for repeated headers. A deny also covers
the requests that `equivalents.py` defines. Like Envoy, it refuses the paths of `ambiguous_paths.py`.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from rostra.acl import claims
from rostra.acl.ambiguous_paths import ANY_PATH, ODD, ODD_OR_ENCODED, is_among
from rostra.acl.equivalents import denied_expression, denied_methods, is_denied_path
from rostra.acl.headers import VALUES_MAX, canonical_name, compared_names, header_matches, values_of
from rostra.acl.intention import HERE, Origin, decide
from rostra.wire.errors import BadRequest
from rostra.wire.values.pattern import derived_pattern, literal_prefix, whole_pattern

Json = dict[str, Any]

#: A request is denied if its path has more readings than this. An ordinary path has a few.
_FORMS_MAX = 64
#: A request is denied if its path is longer than this.
_PATH_CHARS_MAX = 8192
_DENY_ALL: Json = {"Action": "deny", "HTTP": {"PathPrefix": "/"}}


class HttpIntention(NamedTuple):
    """An intention with L7 rules. `action` applies to connections (see `connection_action`), `jwt` to every request."""

    source: str
    destination: str
    action: str
    permissions: tuple[Json, ...] = ()
    jwt: Json = {}
    peer: str = ""  # the link whose sources it applies to
    is_local_deny: bool = False
    drain_ms: int = 0
    #: The intention that can still deny a request which matches no permission. Only `with_fallback` sets it.
    fallback: HttpIntention | None = None

    @property
    def has_http_rules(self) -> bool:
        return bool(self.permissions or self.jwt)

    @property
    def all_permissions(self) -> tuple[Json, ...]:
        """The permissions, followed by those of the fallback. The default policy decides if none of them matches."""
        if self.fallback is None:
            return self.permissions
        return (*self.permissions, *(self.fallback.all_permissions or [_DENY_ALL]))

    def for_origin(self, origin: Origin) -> HttpIntention:
        """Return the intention as it applies to a site: unqualified permissions allow nothing to a peer."""
        return self._replace(permissions=(), jwt={}) if origin.is_peer and not self.peer else self


class HttpRequest(NamedTuple):
    """A request to authorize.

    `headers` is keyed by lower-case header name. `tokens` has the verified JWT payloads, by lower-case provider name.
    """

    method: str = "GET"
    path: str = "/"
    headers: Mapping[str, Sequence[str]] = {}
    tokens: Mapping[str, Json] = {}


class Verdict(NamedTuple):
    """The decision about an HTTP request.

    `winner` is the matching intention, or None if there is none. `path` is the interpretation of the request's path
    that led to the decision. `passed` lists why each permission before the first matching one did not match. `refusal`
    gives the reason for a denial that no permission decided, such as a missing JWT or an ambiguous path.
    `of_fallback` is the decision of the winner's fallback, if that was consulted.
    """

    allowed: bool
    winner: HttpIntention | None
    path: str = ""
    passed: tuple[str, ...] = ()
    refusal: str = ""
    of_fallback: Verdict | None = None


def connection_action(action: str, jwt: Json) -> str:
    """Return an intention's action at the connection level.

    An intention with L7 rules yields "deny", so that a proxy that cannot inspect requests fails closed.
    """
    return "allow" if action == "allow" and not jwt else "deny"


def written_action(action: str, permissions: Sequence[Json], jwt: Json) -> str:
    """Return an intention's action as the user wrote it, given the stored `action` that `connection_action` produced.

    An intention with HTTP permissions has no action of its own, so the result is "". An intention with only a JWT
    requirement was written as "allow", because a deny intention is never stored with such a requirement.
    """
    if permissions:
        return ""
    if jwt:
        return "allow"
    return action


def with_fallback(
    winner: HttpIntention,
    source: str,
    destination: str,
    intentions: Iterable[HttpIntention],
    default_allow: bool,
    origin: Origin = HERE,
) -> HttpIntention:
    """Return the deciding intention as it applies to the site `origin`, with its `fallback` among `intentions`.

    The fallback of a list that ends with an allow is the intention that would decide without it, unless that is an
    allow. Otherwise, allowing one request would allow all others. The default policy deny needs no fallback.
    """
    applied = winner.for_origin(origin)
    if not (origin.default(default_allow) and applied.permissions and applied.permissions[-1]["Action"] == "allow"):
        return applied
    others = [one for one in intentions if one != winner]
    lower = decide(source, destination, others, default_allow, origin).winner
    if not isinstance(lower, HttpIntention) or written_action(lower.action, lower.permissions, lower.jwt) == "allow":
        return applied
    lower = with_fallback(lower, source, destination, others, default_allow, origin)
    return applied._replace(fallback=lower._replace(jwt={}))  # it is the winner's, because both are in one entry


def reads_path(match: Json) -> bool:
    """Return whether the HTTP match of a permission tells any two paths apart."""
    return "PathExact" in match or "PathRegex" in match or plain_path(match.get("PathPrefix", "/")) != "/"


def decide_request(
    source: str,
    destination: str,
    request: HttpRequest,
    intentions: Iterable[HttpIntention],
    default_allow: bool,
    origin: Origin = HERE,
) -> Verdict:
    """Decide whether the service `source` of the site `origin` may send this request to `destination`."""
    intentions = tuple(intentions)
    allowed, winner = decide(source, destination, intentions, default_allow, origin)
    if not isinstance(winner, HttpIntention):
        return Verdict(allowed, None, refusal=f"{destination} is not exported to {origin.site}" * origin.is_shut_out)
    winner = with_fallback(winner, source, destination, intentions, default_allow, origin)
    default_allow = origin.default(default_allow)
    if winner.jwt and (lack := _token_lacks(winner.jwt, request)):
        return Verdict(False, winner, refusal=lack)
    if not winner.permissions:
        return Verdict(allowed or bool(winner.jwt), winner)
    is_read = any(reads_path(one["HTTP"]) for one in winner.all_permissions) or not request.path.startswith("/")
    try:
        paths = readings(request.path) if is_read else [request.path.partition("?")[0]]
        received = _as_received(request.path) if is_read else ""
        verdicts = [_of_path(winner, request._replace(path=path), received, default_allow) for path in paths]
    except BadRequest as error:
        return Verdict(False, winner, refusal=error.message)
    return next((verdict for verdict in verdicts if not verdict.allowed), verdicts[0])


def _of_path(winner: HttpIntention, request: HttpRequest, received: str, default_allow: bool) -> Verdict:
    """Decide about a request whose path is one reading. `received` is the path that the application would get."""
    if any(reads_path(one["HTTP"]) for one in winner.permissions) and is_among(ANY_PATH, received):
        return Verdict(False, winner, refusal="the path is ambiguous: it has a hidden .. segment or double encoding")
    for name in compared_names(winner.permissions):
        if len(values_of(name, _lines(request, name))[1]) > VALUES_MAX:
            return Verdict(False, winner, refusal=f"the header {name} has more than {VALUES_MAX} different values")
    passed: list[str] = []
    for permission in winner.permissions:
        if not (why := _mismatch(permission, request, received)):
            return Verdict(permission["Action"] == "allow", winner, request.path, tuple(passed))
        passed.append(why)
    if winner.fallback is None:
        return Verdict(default_allow, winner, request.path, tuple(passed))
    lower = _of_path(winner.fallback, request, received, default_allow and bool(winner.fallback.permissions))
    return Verdict(lower.allowed, winner, request.path, tuple(passed), lower.refusal, lower)


def _mismatch(permission: Json, request: HttpRequest, received: str) -> str:
    """Return why a permission does not match the request, or "" if it does."""
    match = permission["HTTP"]
    is_deny = permission["Action"] == "deny"
    if why := _path_mismatch(match, request.path, received, is_deny):
        return why
    methods = denied_methods(match.get("Methods", ())) if is_deny else match.get("Methods", ())
    if methods and request.method.upper() not in methods:
        return f"the method is not {' or '.join(methods)}"
    for test in match.get("Header", ()):
        lines = _lines(request, canonical_name(test["Name"]))
        if not header_matches(test, lines, is_deny):
            return f"the header {test['Name']} does not match"
    return _token_lacks(permission["JWT"], request) if "JWT" in permission else ""


def _path_mismatch(match: Json, path: str, received: str, is_deny: bool) -> str:
    if expression := match.get("PathRegex"):
        if not is_deny and is_among(ODD, received):
            return f"the path is ambiguous, so it may not match {expression}"
        is_unsure = is_deny and is_among(ODD_OR_ENCODED, received)
        if is_unsure and is_denied_path(path, plain_path(literal_prefix(expression)), is_prefix=True):
            return ""
        matches = derived_pattern(denied_expression(expression)) if is_deny else whole_pattern(expression)
        # A regular expression may expect escapes, and its `.` matches no line break.
        return (
            "" if matches(path) or matches(quote(path, "/:@!$&'()*+,;=")) else f"the path does not match {expression}"
        )
    is_prefix = "PathExact" not in match
    written = match.get("PathExact") or match.get("PathPrefix", "/")
    if is_deny:
        is_match = is_denied_path(path, plain_path(written), is_prefix=is_prefix)
    else:
        is_match = path.startswith(plain_path(written)) if is_prefix else path == plain_path(written)
    return "" if is_match else f"the path {'does not begin with' if is_prefix else 'is not'} {written}"


def _lines(request: HttpRequest, name: str) -> Sequence[str]:
    """Return a header's lines, by its canonical name."""
    if name == ":method":
        return (request.method.upper(),)
    return request.headers.get(name) or request.headers.get(":authority" if name == "host" else name, ())


def _token_lacks(jwt: Json, request: HttpRequest) -> str:
    """Return why the request does not meet the JWT requirement `jwt`, or "" if it does.

    The requirement is met if the request has a valid token of one listed provider, with all claims required of that
    provider. With `AllowPreflight`, a CORS preflight meets it too.
    """
    is_preflight = claims.is_preflight(request.method.upper(), request.headers)
    if is_preflight and "AllowPreflight" in jwt:
        return ""
    lacks = ["a CORS preflight needs AllowPreflight"] if is_preflight else []
    for provider in jwt["Providers"]:
        payload = request.tokens.get(provider["Name"].lower())
        if payload is None:
            lacks.append(f"there is no valid token of {provider['Name']}")
        elif wrong := [claim for claim in provider.get("VerifyClaims", ()) if not claims.holds(claim, payload)]:
            lacks.append(claims.mismatch(wrong[0]))
        else:
            return ""
    return ", and ".join(lacks)


# -- paths ------------------------------------------------------------------------------------------------------------


def plain_path(path: str, errors: str = "replace") -> str:
    """Normalize a path: decode escapes, and collapse each run of slashes, backslashes and `.` segments to one slash.

    `errors` is the error handler for escapes that are not UTF-8.
    """
    return re.sub(r"[/\\](?:\.?[/\\])*", "/", unquote(path, errors=errors))


def readings(target: str) -> list[str]:
    """Return each normalized path that an application might derive from a request target, the usual one first.

    Raises BadRequest if the path is not absolute, is too long, or has too many interpretations.
    """
    path = target.partition("?")[0]
    if not path.startswith("/") or len(path) > _PATH_CHARS_MAX:
        raise BadRequest(f"the path does not begin with /, or has more than {_PATH_CHARS_MAX} characters")
    forms = [path]
    for form in forms:
        forms += {step(form): None for step in _STEPS}.keys() - forms
        if len(forms) > _FORMS_MAX:
            raise BadRequest("the path is ambiguous: it has too many possible interpretations")
    usual = _without_dots(plain_path(path))
    return [usual, *sorted(set(map(plain_path, forms)) - {usual})]


def _as_received(target: str) -> str:
    """Return the path of a request target as Envoy normalizes it for the application."""

    def if_needless(escape: re.Match[str]) -> str:
        char = chr(int(escape[1], 16))
        return char if char.isascii() and (char.isalnum() or char in "-._~") else escape[0]

    path = re.sub("%([0-9a-fA-F]{2})", if_needless, target.partition("?")[0]).replace("\\", "/")
    path = _without_dots(re.sub(r"(/\.\.?);[^/]*", r"\1", path))
    return quote(path, "%/:@!$&'()*+,;=[]#", errors="replace")


def _without_dots(path: str) -> str:
    """Remove the dot segments of a path (RFC 3986, 5.2.4)."""
    kept: list[str] = []
    segments = path.split("/")[1:]
    for segment in segments:
        if segment == "..":
            del kept[-1:]
        elif segment != ".":
            kept.append(segment)
    return "/" + "/".join([*kept, ""] if segments[-1] in (".", "..") else kept)


#: The transformations that servers and frameworks apply to a path: any of them, in any order, perhaps twice.
_STEPS: tuple[Callable[[str], str], ...] = (
    unquote,
    _without_dots,
    lambda path: re.sub("%2[eE]", ".", path),
    lambda path: path.replace("\\", "/"),
    lambda path: re.sub("//+", "/", path),
    lambda path: re.sub(";[^/]*", "", path),
    lambda path: re.split("[\0?#]", path, maxsplit=1)[0],
)
