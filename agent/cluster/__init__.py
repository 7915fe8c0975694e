"""The agent's side of the cluster: its connection to a server, its cache, its tokens and its membership.

`interface.py` declares what the rest of the agent may ask of the servers, and `contact.py` whether they are there.
`lease.py` proves to lock holders that their results are recent.
`clouds.py` is outside `membership/` because running agents of earlier releases start it by this name.
"""
