"""A model of Consul's keys, sessions and one ACL policy, behind its HTTP API.

It has no lock delays and no TTLs. `tests/e2e/migration/test_migrate_live.py` runs the same code against the real
Consul.
"""

import json
from typing import Any

from rostra.server.migration.consul import Reply
from rostra.server.state.access.acl import MANAGEMENT

RULES = 'key_prefix "" { policy = "write" }'
_CONSTANT = {
    "acl/token/self": {"Policies": [{"ID": MANAGEMENT}]},
    "peerings": None,
    "catalog/datacenters": ["dc1"],
    "connect/ca/roots": {"Roots": []},
}


class ModelConsul:
    def __init__(self) -> None:
        self.index = 10
        self.keys: dict[str, dict[str, Any]] = {}
        self.sessions: dict[str, dict[str, Any]] = {}
        self.policy: dict[str, Any] = {"ID": "app", "Name": "app", "Rules": RULES, "ModifyIndex": 1}

    @property
    def is_fenced(self) -> bool:
        return bool(self.policy["Rules"] != RULES)

    def serve(self, method: str, target: str, body: bytes | None) -> Reply:
        path = target.removeprefix("/v1/").partition("?")[0]
        found = self._read(path) if method == "GET" else self.write(path, json.loads(body or "null"))
        data = json.dumps(found).encode()
        if found is None:
            status = 404
        elif path == "txn" and found["Errors"]:
            status = 409
        else:
            status = 200
        return Reply(status, self.index, [data[at : at + 100] for at in range(0, len(data), 100)])

    def _read(self, path: str) -> Any:
        if path.startswith("kv/"):
            return [row for key, row in sorted(self.keys.items()) if path in ("kv/", f"kv/{key}")] or None
        current = {
            "session/list": [*self.sessions.values()],
            "acl/policies": [self.policy],
            "acl/policy/app": self.policy,
        }
        return (_CONSTANT | current)[path]

    def write(self, path: str, body: Any) -> Any:
        self.index += 1
        if path == "txn":
            return self._transact([one["KV"] for one in body])
        if path == "acl/policy/app":
            self.policy = body | {"ModifyIndex": self.index}
            return self.policy
        if path == "session/create":
            row = body | {"ID": f"session-{self.index}", "Node": "h1", "LockDelay": 0, "Behavior": "release"}
            self.sessions[row["ID"]] = row | {"CreateIndex": self.index, "ModifyIndex": self.index}
            return row
        if path.startswith("kv/"):
            self.keys.pop(path.removeprefix("kv/"), None)
        elif path.startswith("session/destroy/") and (ended := self.sessions.pop(path.rpartition("/")[2], None)):
            for row in self.keys.values():
                if row["Session"] == ended["ID"]:
                    row |= {"Session": "", "ModifyIndex": self.index}
        return True

    def _transact(self, operations: list[dict[str, Any]]) -> dict[str, Any]:
        keys = dict(self.keys)
        results = []
        for at, one in enumerate(operations):
            key = one["Key"]
            verb = one["Verb"]
            old = keys.get(key) or {"LockIndex": 0, "Key": key, "Session": "", "CreateIndex": self.index}
            if not self._allows(one, old):
                return {"Results": None, "Errors": [{"OpIndex": at, "What": f"{verb} of {key} failed"}]}
            if verb == "delete":
                del keys[key]
            elif not verb.startswith("check"):
                holder = {"lock": one.get("Session"), "unlock": ""}.get(verb, old["Session"])
                content = {"Value": one.get("Value"), "Flags": one.get("Flags", 0)}
                keys[key] = old | content | {"Session": holder, "ModifyIndex": self.index}
                results.append({"KV": keys[key]})
        self.keys = keys
        return {"Results": results, "Errors": None}

    def _allows(self, operation: dict[str, Any], old: dict[str, Any]) -> bool:
        match operation["Verb"]:
            case "cas" | "check-index" | "check-not-exists":
                return bool(old.get("ModifyIndex", 0) == operation.get("Index", 0))
            case "lock":
                return operation["Session"] in self.sessions and old["Session"] in ("", operation["Session"])
            case "unlock":
                return bool(old["Session"] == operation["Session"])
        return True
