"""Who is it, and what may it do. Pure: values in, decisions out.

authorizer.py   the questions that commands and queries ask, and the answer while ACLs are off
rules.py        the rules of a policy → what they grant
policy_authorizer.py       what the rules of a token allow
refusal.py      why something was refused, and what would grant it
templates.py    the rules that follow from the name of a service or node
identity.py     SPIFFE identities of services and agents: parse, format
intention.py    which intention decides whether a service may connect to another, and why
permission.py   the same for one HTTP request: paths, methods, headers, claims
headers.py      header tests, and what they mean for a repeated header
"""
