"""Compare the wanted ACL policies with those of the cluster."""

from __future__ import annotations

from .api import text_of


def plan_policies(api, rules, owner, description=None, is_present=True):
    """Return the policies `before` and `after` the change, and the function that writes one. Raises Refused."""
    mark = description if owner is None else f"of {owner}"
    ids = {}
    for one in api.ask("GET", ["acl", "policies"]):
        if one["Name"] in rules or (owner and one["Description"] == mark):
            ids[one["Name"]] = one["ID"]
    found = {name: api.ask("GET", ["acl", "policy", id_]) for name, id_ in ids.items()}
    before = {name: {"Description": one["Description"], "Rules": one["Rules"]} for name, one in found.items()}
    after = {}
    if is_present:
        for name, text in rules.items():
            asked = {"Description": mark, "Rules": None if text is None else text_of(text)}
            now = before.get(name, {"Description": "", "Rules": ""})
            after[name] = {**now, **{field: value for field, value in asked.items() if value is not None}}

    def write(name, wanted):
        path = ["acl", "policy", *([ids[name]] if name in ids else [])]
        if wanted is None:
            api.ask("DELETE", path)
        else:
            api.ask("PUT", path, {**found.get(name, {}), "Name": name, **wanted})

    return before, after, write
