"""What this node has registered, and how the catalog comes to agree.

local.py         services and checks of this node, who may register them, and the running of those checks
inventory.py     the indexes of those services and checks
local_files.py   their files
recent.py        how many of these become durable at once
sync.py          anti-entropy: the difference to the catalog, and the commands that end it
refusals.py      reports to the leader which registrations are refused
service_token.py the token that the agent creates for a service on request
bounds.py        how a registration is cut into commands, and what is too large
"""
