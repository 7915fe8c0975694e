"""`rostra acl auth-method` and `rostra acl binding-rule`: configure how clients log in, and which permissions the
resulting tokens get.
"""

import binascii
import json

from rostra.cli.api import Json, path
from rostra.cli.arguments import json_argument
from rostra.cli.command import FORMAT, Call, Command, Flag, Run, unsupported
from rostra.cli.errors import Failed, failing
from rostra.cli.output import as_json, say

#: Flags, and the fields of the API that they set.
_OF_METHOD = {
    "type": "Type",
    "display-name": "DisplayName",
    "description": "Description",
    "token-locality": "TokenLocality",
}
_OF_RULE = {
    "method": "AuthMethod",
    "description": "Description",
    "selector": "Selector",
    "bind-type": "BindType",
    "bind-name": "BindName",
}
_KEPT = ("Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality", "TokenNameFormat", "Config")


META = Flag("meta", "Also show the Raft indexes, and the hash if there is one.", "switch")
ALWAYS_TEXT = Flag("format", "Has no effect: the output is always text.", values=FORMAT.values)


def meta_rows(call: Call, found: Json) -> list[tuple[str, str]]:
    """Return the lines that -meta adds to an ACL object. As in Consul, the hash is shown in hex."""
    if not call.flags.get("meta"):
        return []
    rows = [("Hash", binascii.a2b_base64(found["Hash"]).hex())] if found.get("Hash") else []
    return [*rows, ("Create Index", str(found["CreateIndex"])), ("Modify Index", str(found["ModifyIndex"]))]


def _show(call: Call, found: Json) -> None:
    if call.print_if_json(found):
        return
    for name, value in found.items():
        if name not in ("Config", "BindVars", "CreateIndex", "ModifyIndex"):
            say(f"{name + ':':<13} {value}")
    for name, value in meta_rows(call, found):
        say(f"{name + ':':<14}{value}")
    for name in ("BindVars", "Config"):
        if found.get(name):
            say(f"{name}:", as_json(found[name], 2, ensure_ascii=True))


def _list(call: Call, kind: str) -> None:
    asked = {"authmethod": call.flags.get("method") or ""}
    with failing(f"Failed to retrieve the {kind} list"):
        found = call.client.get(path("acl", f"{kind}s"), {k: v for k, v in asked.items() if v})
    if call.print_if_json(found):
        return
    for one in found:
        _show(call, one)
        say()


def _method(call: Call) -> Json:
    given = {field: call[flag] for flag, field in _OF_METHOD.items() if call.flags.get(flag)}
    if call["max-token-ttl"]:
        given["MaxTokenTTL"] = f"{call['max-token-ttl']:g}s"
    if call["config"]:
        with failing("-config"):
            given["Config"] = json_argument(call["config"])
    return given


def _create_method(call: Call) -> None:
    name = call.required("name")
    if not call["type"]:
        raise Failed("Missing required '-type' flag")
    with failing("Failed to create new auth method"):
        answer = call.client.put(path("acl", "auth-method"), {"Name": name, **_method(call)})
        _show(call, json.loads(answer.body))


def _update_method(call: Call) -> None:
    name = call.required("name")
    with failing(f"Error updating auth method {name!r}"):
        old = call.client.get(path("acl", "auth-method", name))
        kept = {k: v for k, v in old.items() if k in (("Name", "Type") if call["no-merge"] else _KEPT)}
        answer = call.client.put(path("acl", "auth-method", name), {**kept, **_method(call)})
        _show(call, json.loads(answer.body))


def _read_method(call: Call) -> None:
    name = call.required("name")
    with failing(f"Error reading auth method {name!r}"):
        _show(call, call.client.get(path("acl", "auth-method", name)))


def _delete_method(call: Call) -> None:
    name = call.required("name")
    with failing(f"Error deleting auth method {name!r}"):
        call.client.put(path("acl", "auth-method", name), method="DELETE")
    say(f'Auth-method "{name}" deleted successfully')


def _id(call: Call) -> str:
    """Return the full ID of the binding rule that -id, possibly a prefix, selects. Raises Failed."""
    given = call.required("id")
    if len(given) == 36:
        return given
    with failing("Error determining binding rule ID"):
        ids = [one["ID"] for one in call.client.get(path("acl", "binding-rules")) if one["ID"].startswith(given)]
    if len(ids) != 1:
        raise Failed(f"{len(ids) or 'No'} binding rules have an ID that begins with {given}")
    return str(ids[0])


def _rule(call: Call) -> Json:
    given: Json = {field: call[flag] for flag, field in _OF_RULE.items() if call.flags.get(flag)}
    if "selector" in call.given:  # an empty one removes the stored selector
        given["Selector"] = call["selector"] or ""
    if call["bind-vars"]:
        given["BindVars"] = call["bind-vars"]
    return given


def _create_rule(call: Call) -> None:
    for flag in ("method", "bind-type", "bind-name"):
        if not call[flag]:
            raise Failed(f"Missing required '-{flag}' flag")
    with failing("Failed to create new binding rule"):
        _show(call, json.loads(call.client.put(path("acl", "binding-rule"), _rule(call)).body))


def _update_rule(call: Call) -> None:
    rule = _id(call)
    with failing(f"Error updating binding rule {rule!r}"):
        old = {} if call["no-merge"] else call.client.get(path("acl", "binding-rule", rule))
        kept = {name: value for name, value in old.items() if name in (*_OF_RULE.values(), "BindVars")}
        _show(call, json.loads(call.client.put(path("acl", "binding-rule", rule), {**kept, **_rule(call)}).body))


def _read_rule(call: Call) -> None:
    rule = _id(call)
    with failing(f"Error reading binding rule {rule!r}"):
        _show(call, call.client.get(path("acl", "binding-rule", rule)))


def _delete_rule(call: Call) -> None:
    rule = _id(call)
    with failing(f"Error deleting binding rule {rule!r}"):
        call.client.put(path("acl", "binding-rule", rule), method="DELETE")
    say(f'Binding rule "{rule}" deleted successfully')


#: The flags of each command's example.
_EXAMPLES = {
    "auth-method create": "-name=ci -type=jwt -config=@ci.json",
    "auth-method read": "-name=ci",
    "auth-method update": "-name=ci -max-token-ttl=1h",
    "auth-method delete": "-name=ci",
    "binding-rule create": "-method=ci -bind-type=role -bind-name=deploy",
    "binding-rule read": "-id=0f3c9a7e",
    "binding-rule update": "-id=0f3c9a7e -bind-name=release",
    "binding-rule delete": "-id=0f3c9a7e",
}


def _command(words: str, summary: str, run: Run, *flags: Flag) -> tuple[str, Command]:
    flags += (ALWAYS_TEXT,) if words.endswith("delete") else (META, FORMAT)
    example = f"rostra acl {words} {_EXAMPLES.get(words, '')}".rstrip()
    return words, Command(f"acl {words} [options]", summary, run, flags, "server", example=example)


_NAME = Flag("name", "Name of the auth method. Required.")
_TYPE = Flag("type", "jwt for tokens that another system signs, or oidc for login with a browser. Required.")
_SETTINGS = (
    Flag("description", "Free-text description."),
    Flag("display-name", "Name that is shown to users."),
    Flag(
        "max-token-ttl",
        "Time until the tokens of a login expire, from 1m to 24h. Default: 12h for oidc, and no limit for jwt."
        " In an update, 0 keeps the current limit; use -no-merge to return to the default.",
        "duration",
    ),
    Flag(
        "token-locality",
        "Whether tokens are local or global. Default for a new method: local.",
        values=("", "local", "global"),
    ),
    Flag(
        "config",
        "Configuration as JSON: inline, as @FILE, or as - for stdin. Required, except in an update without -no-merge.",
    ),
    *unsupported(
        "kubernetes-host kubernetes-ca-cert kubernetes-service-account-jwt",
        "there is no kubernetes auth method; use -type=jwt with the cluster's OIDCDiscoveryURL in -config",
    ),
)
_NO_MERGE = Flag("no-merge", "Replace the whole object, instead of only the fields that flags set.", "switch")
_ID = Flag("id", "ID of the binding rule, or a unique prefix of it. Required.")
_BINDS = (
    Flag("description", "Free-text description."),
    Flag(
        "selector",
        'Expression that selects the logins to bind, such as value.team=="ops". Default for a new rule: all logins.',
    ),
    Flag(
        "bind-type",
        "What a login is bound to: service, node, role, policy or templated-policy."
        " Required, except in an update without -no-merge.",
    ),
    Flag(
        "bind-name",
        "Name of the service, node, role or policy. ${value.NAME} is replaced by the claim"
        " that the method's ClaimMappings maps to NAME. Required, except in an update without -no-merge.",
    ),
    Flag("bind-vars", "Variable of a templated policy, as Name=TEXT.", "pairs"),
)
_OF_METHODS = Flag("method", "List only the rules of this auth method.")

COMMANDS = dict(
    (
        _command("auth-method create", "Create an auth method", _create_method, _NAME, _TYPE, *_SETTINGS),
        _command("auth-method read", "Show an auth method", _read_method, _NAME),
        _command("auth-method update", "Update an auth method", _update_method, _NAME, *_SETTINGS, _NO_MERGE),
        _command(
            "auth-method delete",
            "Delete an auth method, its binding rules and the tokens of its logins",
            _delete_method,
            _NAME,
        ),
        _command("auth-method list", "List the auth methods", lambda call: _list(call, "auth-method")),
        _command(
            "binding-rule create",
            "Create a rule that grants permissions to logins",
            _create_rule,
            Flag("method", "Name of the auth method. Required."),
            *_BINDS,
        ),
        _command("binding-rule read", "Show a binding rule", _read_rule, _ID),
        _command("binding-rule update", "Update a binding rule", _update_rule, _ID, *_BINDS, _NO_MERGE),
        _command("binding-rule delete", "Delete a binding rule", _delete_rule, _ID),
        _command("binding-rule list", "List the binding rules", lambda call: _list(call, "binding-rule"), _OF_METHODS),
    )
)
