"""`/v1/acl/`: policies, roles, tokens and permission checks.

routes.py             the table of routes
policies.py           policies and templated policies
roles.py              roles
tokens.py             tokens and the bootstrap
permission_checks.py  who has a permission, and why
replication.py        the state of replication from the primary datacenter
lookups.py            parses IDs and links, and reads the rows that they name
rendering.py          the JSON and the warnings of responses
"""
