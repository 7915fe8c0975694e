"""RPC methods that resolve and explain ACL tokens, and log in with an auth method."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod, RowFields

TokenRules = TypedDict(
    "TokenRules",
    {
        "who": str,
        "grants": Sequence[tuple[str, str, bool, str]],
        "default_allow": bool,
        "lists_keys": bool,
        "expires_ms": NotRequired[int],
        "digests": NotRequired[Sequence[str]],
        "policy": NotRequired[str],
    },
)
WantedPolicy = TypedDict("WantedPolicy", {"policy": NotRequired[str]})
#: Resolve the caller's token to its rules. If the request has `policy`, large policies may be listed in `digests`
#: instead of `grants`. If `policy` is one of those digests, the reply has that policy (`CompiledPolicy.encoded`).
ACL_RESOLVE = ReadMethod[WantedPolicy, TokenRules]("acl.rights")

OwnToken = TypedDict("OwnToken", {"token": RowFields, "names": dict[str, str]})
#: Return the caller's token without its hash, and the names of its policies and roles by ID.
ACL_TOKEN = ReadMethod[NoArguments, OwnToken]("acl.token")

Permission = TypedDict("Permission", {"resource": str, "name": str, "verb": str, "accessor": NotRequired[str]})
MatchedRule = TypedDict("MatchedRule", {"rule": str, "source": str, "decides": bool})
Explanation = TypedDict("Explanation", {"accessor": str, "allowed": bool, "rules": Sequence[MatchedRule]})
#: List the rules that match a permission, for the token `accessor` or else the caller's.
ACL_EXPLAIN = ReadMethod[Permission, Explanation]("acl.explain")

Grantees = TypedDict("Grantees", {"tokens": Sequence[Sequence[str]], "roles": Sequence[Sequence[str]], "more": int})
#: List who has a permission, as (ID, name or description, source of the rule). `more` counts those left out.
ACL_WHO_CAN = ReadMethod[Permission, Grantees]("acl.who-can")

Accessors = TypedDict("Accessors", {"accessors": Sequence[str]})
#: Return the token secrets that can be unsealed, by accessor, or None if the cluster does not seal secrets.
ACL_SECRETS = ReadMethod[Accessors, dict[str, str] | None]("acl.secrets")
#: Return whether the called server's `acl.token_secrets` is "sealed".
ACL_SEALS_SECRETS = ReadMethod[NoArguments, bool]("acl.seals-secrets")

AuthMethod = TypedDict("AuthMethod", {"type": str, "config": Mapping[str, object]})
#: Check that an auth method is valid and that its signing keys can be fetched.
ACL_CHECK_METHOD = ReadMethod[AuthMethod, Done]("acl.check-method")

Login = TypedDict("Login", {"method": str, "bearer": str, "meta": NotRequired[dict[str, str]]})
NewToken = TypedDict("NewToken", {"token": RowFields, "secret": str})
#: Exchange a JWT for an ACL token.
ACL_LOGIN = Method[Login, NewToken]("acl.login")
#: Delete the caller's token, which a login must have created.
ACL_LOGOUT = Method[NoArguments, Done]("acl.logout")

OidcStart = TypedDict("OidcStart", {"method": str, "redirect": str, "nonce": str, "meta": NotRequired[dict[str, str]]})
#: Return the identity provider's URL at which a browser starts an OIDC login.
ACL_OIDC_URL = Method[OidcStart, str]("acl.oidc-url")

OidcCallback = TypedDict("OidcCallback", {"method": str, "nonce": str, "state": str, "code": str})
#: Exchange an OIDC authorization code for an ACL token.
ACL_OIDC_CALLBACK = Method[OidcCallback, NewToken]("acl.oidc-callback")
