"""Spellings of a request path that must not evade an intention."""

from itertools import product

#: Ways to reach the root, and ways to say `admin/keys` from there.
ROOTS = r"""/ // /// /./ /%2e/ /%2F /%2f /\ /%5C /../ /%2e%2e/ /x/../ /x/%2E%2e/ /x/.%2e/ /x/..%2F /x%2f..%2f
    /x/..\ /x//../ /x//../../ /x/..;/ /;a/ /x/%252e%252e/ /%252F /x%2Fy/../ /x%2Fy/%2e%2e/ /x\y/../"""
ADMIN = r"""admin/keys %61dmin/keys ad%6Din/keys ad%6din/keys admin%2Fkeys admin//keys admin\keys admin/./keys
    admin;v=1/keys %2561dmin/keys admin/keys?/../.. admin/keys%00.png admin/keys#a"""
EVASIONS = ["".join(parts) for parts in product(ROOTS.split(), ADMIN.split())]
