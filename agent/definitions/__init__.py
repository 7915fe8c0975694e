"""What a service and its checks may say, and how files and bodies of requests say it.

schema.py       each field once, with its help
values.py       kinds of values: how each is read
fields.py       an object by its table
definition.py   a definition → rows of the catalog and specs of checks
proxy_limits.py the limits of a proxy's snapshot that a definition can exceed
watch.py        what can be watched, and the question that it makes
"""
