"""Authentication and authorization decisions, as pure functions.

authorizer.py         the permission checks that commands and queries make
policy_authorizer.py  answers those checks from a token's rules
compiled_policy.py    indexes the rules of one policy
rules.py              parses the rules of a policy into grants
names.py              recognizes patterns and lists where a name belongs
lost_restrictions.py  finds the denies of a policy that have no effect
refusal.py            explains a denial: the missing permission, and the rule that would grant it
templates.py          the rules of service identities, node identities and templated policies
auth_method.py        validates JWT and OIDC claims for logins
identity.py           parses and formats SPIFFE identities
intention.py          decides by intentions whether a service may connect to another
intention_marks.py    the spelling of sources at other sites, and the mark of a local deny
permission.py         the same for one HTTP request: paths, methods, headers, claims
equivalents.py        the requests that servers treat as the same, which a deny covers
ambiguous_paths.py    the paths that cannot be compared with a rule
headers.py            header matchers, including repeated headers
"""
