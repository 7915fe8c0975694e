"""`rostra acl`: manages policies, roles and tokens with Consul's flags, and explains a token's permissions."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from rostra.cli.api import ApiError, Json, Query, path
from rostra.cli.arguments import text_argument
from rostra.cli.command import FORMAT, Call, Command, CommandTable, Flag, always, deferred, unsupported
from rostra.cli.commands.security import auth_method
from rostra.cli.commands.security.templated_policies import read_templated_policies
from rostra.cli.commands.shared.entry_writes import cas_query
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import block, columns, note, say, tabbed_json, warn
from rostra.runtime.parsing.inputs import STDIN, clean_secret, read_secret, read_text

#: The ID field of each kind of ACL object.
_IDS = {"policy": "ID", "role": "ID", "token": "AccessorID"}


# -- as they are shown -------------------------------------------------------------------------------------------------


def _show(call: Call, kind: str, found: Json) -> None:
    if call.print_if_json(found):
        return
    if kind == "token":
        rows = [
            ("AccessorID", found["AccessorID"]),
            *([("SecretID", found["SecretID"])] if "SecretID" in found else []),
            *([("Name", found["Name"])] if found.get("Name") else []),
            ("Description", found["Description"]),
            ("Local", str(found["Local"]).lower()),
            ("Create Time", found["CreateTime"]),
            *([("Expiration Time", found["ExpirationTime"])] if "ExpirationTime" in found else []),
        ]
    else:
        rows = [("ID", found["ID"]), ("Name", found["Name"]), ("Description", found["Description"])]
    if kind == "policy":
        rows.append(("Datacenters", ", ".join(found.get("Datacenters") or ())))
    rows += auth_method.meta_rows(call, found)
    width = max(len(name) for name, _ in rows) + 1
    for name, value in rows:
        say(f"{name + ':':<{width + 2}}{value}")
    if kind == "policy" and "Rules" in found:
        say("Rules:", block(found["Rules"]))
    _show_links(found)
    if call.flags.get("expanded"):
        _show_expanded(found)


def _show_expanded(token: Json) -> None:
    """Show what decides a token's permissions: its roles, all its policies, and the agent's defaults."""
    for role in token.get("ExpandedRoles") or ():
        say("", f"Role Name: {role['Name']}", f"ID: {role['ID']}", f"Description: {role.get('Description', '')}")
        _show_links(role)
    for policy in token.get("ExpandedPolicies") or ():
        say("", f"Policy Name: {policy['Name']}", f"ID: {policy['ID']}")
        say(f"Description: {policy.get('Description', '')}", "Rules:", block(policy["Rules"]))
    say("", f"Resolved By Agent: {token['ResolvedByAgent']}")
    say(f"Default Policy: {token['AgentACLDefaultPolicy']}", f"Down Policy: {token['AgentACLDownPolicy']}")


def _show_links(found: Json) -> None:
    for name in ("Policies", "Roles"):
        if links := found.get(name):
            say(f"{name}:")
            for link in links:
                say(f"   {link['ID']} - {link['Name']}")
    for title, name, key in (
        ("Service Identities", "ServiceIdentities", "ServiceName"),
        ("Node Identities", "NodeIdentities", "NodeName"),
        ("Templated Policies", "TemplatedPolicies", "TemplateName"),
    ):
        if links := found.get(name):
            say(f"{title}:")
            for link in links:
                where = link.get("Datacenter") or ", ".join(link.get("Datacenters") or ()) or "all"
                word = "Datacenter" if name == "NodeIdentities" else "Datacenters"
                variables = (link.get("TemplateVariables") or {}).get("Name", "")
                say(f"   {link[key]}{f' {variables}' if variables else ''} ({word}: {where})")


# -- the objects -------------------------------------------------------------------------------------------------------


def _list(call: Call, kind: str) -> None:
    with failing(f"Failed to retrieve the {kind} list"):
        found = call.client.get(path("acl", {"policy": "policies"}.get(kind, f"{kind}s")))
    if call.print_if_json(found):
        return
    for one in found:
        _show(call, kind, one)
        say()


def _id(call: Call, kind: str) -> str:
    """Return the full ID of the object that -id (possibly a prefix) or -name selects. Raises Failed."""
    given = call.flags.get("accessor-id") or call["id"] or ""
    name = call.flags.get("name") if kind != "token" else ""
    if not given and not name:
        raise Failed(f"Must specify the -id{'' if kind == 'token' else ' or -name'} parameter")
    if len(given) == 36:
        return str(given)
    with failing(f"Error determining {kind} ID"):
        if not given:
            with suppress(ApiError):  # a missing name and an unknown token look alike here; the list tells them apart
                return str(call.client.get(path("acl", kind, "name", name or ""))["ID"])
        rows = call.client.get(path("acl", {"policy": "policies"}.get(kind, f"{kind}s")))
        if given == "anonymous" and kind == "token":
            return "00000000-0000-0000-0000-000000000002"
        ids = [row[_IDS[kind]] for row in rows if (row[_IDS[kind]].startswith(given) if given else row["Name"] == name)]
        if given in ids:  # a chosen AccessorID may be the prefix of another
            return str(given)
        if len(ids) != 1:
            what = f"No such {kind} " + (f"ID with prefix: {given}" if given else f"with name {name}")
            raise Failed(what if not ids else f"{len(ids)} IDs start with {given}; give more of the ID")
    return str(ids[0])


def _read(call: Call, kind: str) -> None:
    is_expanded = call.flags.get("expanded")
    if call.flags.get("self"):
        with failing("Error reading token"):
            own = call.client.get(path("acl", "token", "self"))
        if not is_expanded:
            _show(call, kind, own)
            return
        found = own["AccessorID"]
    else:
        found = _id(call, kind)
    with failing(f"Error reading {kind} {found!r}"):
        answer = call.client.get(path("acl", kind, found), {"expanded": "true" if is_expanded else None})
        if is_expanded and "ResolvedByAgent" not in answer:
            raise Failed("this agent does not support -expanded; upgrade it")
        _show(call, kind, answer)


def _condition(call: Call) -> dict[str, int]:
    """Return the query parameters for -cas. Index 0 would mean that the object does not exist. Raises UsageError."""
    query = cas_query(call)
    if query.get("cas") == 0:
        raise UsageError("-cas requires a -modify-index above 0")
    return query


def _delete(call: Call, kind: str) -> None:
    condition = _condition(call)
    found = _id(call, kind)
    with failing(f"Error deleting {kind} {found!r}"):
        call.client.put(path("acl", kind, found), None, condition, method="DELETE").note_warning()
    say(f"{kind.capitalize()} {found!r} deleted successfully".replace("'", '"'))


def _given(call: Call, kind: str) -> Json:
    """Return the fields of a policy, role or token that the flags set."""
    found: Json = {}
    for flag, name in (("description", "Description"), ("accessor", "AccessorID"), ("secret", "SecretID")):
        if call.flags.get(flag):
            found[name] = clean_secret(call[flag], "-secret") if flag == "secret" else call[flag]
    if call["name"]:
        found["Name"] = call["name"]
    if kind == "policy":
        if call["rules"] is not None:
            found["Rules"] = text_argument(call["rules"])
        if call["valid-datacenter"]:
            found["Datacenters"] = call["valid-datacenter"]
        return found
    if call.flags.get("local"):
        found["Local"] = True
    if call.flags.get("expires-ttl"):
        found["ExpirationTTL"] = f"{call['expires-ttl']:g}s"
    return found | _links(call)


def _links(call: Call, prefix: str = "") -> dict[str, list[Json]]:
    """Return the policies, roles, identities and templated policies that the flags give, keyed by API field.

    `prefix` selects a family of flags: with "append-", -append-role-id is read instead of -role-id.
    """

    def values(flag: str) -> list[str]:
        return list(call.flags.get(prefix + flag) or ())

    templates = values("templated-policy") + ([] if prefix else call.flags.get("replace-templated-policy", []))
    found = {
        name: [{"ID": one} for one in values(f"{what}-id")] + [{"Name": one} for one in values(f"{what}-name")]
        for what, name in (("policy", "Policies"), ("role", "Roles"))
    }
    found["ServiceIdentities"] = [_service_identity(one) for one in values("service-identity")]
    found["NodeIdentities"] = [_node_identity(one) for one in values("node-identity")]
    found["TemplatedPolicies"] = _templated_policies(templates, call["var"]) if templates else []
    files = values("templated-policy-file") + ([] if prefix else call.flags.get("replace-templated-policy-file", []))
    found["TemplatedPolicies"] += [link for file in files for link in read_templated_policies(file)]
    return {name: links for name, links in found.items() if links}


def _templated_policies(templates: list[str], variables: list[str]) -> list[Json]:
    """Build the API's list of templated policies. The -var values go, in order, to the templates that take a name."""
    from rostra.acl.templates import NAMELESS, NOMAD_CLIENT

    names = [_variable(one) for one in variables]
    found = []
    if len(templates) == 1 and len(names) > 1:
        warn(f"-var is repeated for one templated policy; name:{names[-1]} applies")
        del names[:-1]
    has_spare = len(names) > sum(one.partition(":")[0] not in NAMELESS for one in templates)
    for template in templates:
        name, _, datacenters = template.partition(":")
        takes_name = name not in NAMELESS or (name == NOMAD_CLIENT and has_spare)
        value = names.pop(0) if takes_name and names else ""
        where = {"Datacenters": datacenters.split(",")} if datacenters else {}
        found.append({"TemplateName": name, "TemplateVariables": {"Name": value}, **where})
    if any(names):
        raise UsageError(f"-var=name:{names[0]} is unused: give one -var for each templated policy that takes a name")
    return found


def _variable(text: str) -> str:
    """Return the value of a -var flag. `name` is the only variable that templates have."""
    variable, _, value = (text or "name:").partition(":")
    if variable != "name":
        raise UsageError(f'invalid value "{text}" for flag -var: it must have the form name:VALUE')
    return value


def _service_identity(text: str) -> Json:
    name, _, datacenters = text.partition(":")
    return {"ServiceName": name, **({"Datacenters": datacenters.split(",")} if datacenters else {})}


def _node_identity(text: str) -> Json:
    name, colon, datacenter = text.partition(":")
    if not colon:
        raise UsageError(f'invalid value "{text}" for flag -node-identity: it must have the form NODE:DATACENTER')
    return {"NodeName": name, "Datacenter": datacenter}


#: The lists that give a token or role its permissions, and the name of each in the -merge-… flags.
_PERMISSION_LISTS = {
    "Policies": "policies",
    "Roles": "roles",
    "ServiceIdentities": "service-identities",
    "NodeIdentities": "node-identities",
    "TemplatedPolicies": "templated-policies",
}


def _create(call: Call, kind: str) -> None:
    given = _given(call, kind)
    if kind == "token" and not any(given.get(name) for name in _PERMISSION_LISTS):
        raise Failed(
            "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id,"
            " -service-identity, -node-identity, or -templated-policy at least once"
        )
    with failing(f"Failed to create new {kind}"):
        _show(call, kind, _written(call, path("acl", kind), given))


def _update(call: Call, kind: str) -> None:
    condition = _condition(call)
    given = _given(call, kind)
    appended = _links(call, "append-") if kind != "policy" else {}
    for name in appended:
        if name in given:
            what = _PERMISSION_LISTS[name].replace("-", " ")
            raise UsageError(f"cannot combine a flag that sets the {what} with its -append-… variant: use only one")
    merged = _merged_lists(call, kind) | set(appended)
    if call["no-merge"] and merged:
        raise UsageError("cannot combine -no-merge with a -merge-… or -append-… flag")
    found = _id(call, kind)
    with failing(f"Error updating {kind} {found!r}"):
        old = call.client.get(path("acl", kind, found))
        for name in merged:
            given[name] = _merge(old.get(name) or [], appended.get(name) or given.get(name) or [])
        cleared = _cleared_fields(call, kind)
        kept = {name: value for name, value in old.items() if name not in ("SecretID", "ExpirationTime", *cleared)}
        new = _written(call, path("acl", kind, found), {**kept, **given}, condition)
        _show(call, kind, new)
    if removed := list(_removed(old, new)):
        warn(f"removed from the {kind}: {', '.join(removed)}")
        if kind == "token" and not call["no-merge"] and not merged:
            note("To add to a list instead of replacing it, use -append-policy-name or another -append-… flag.")


def _removed(old: Json, new: Json) -> Iterator[str]:
    """Name the links and texts that an update has taken from a policy, role or token."""
    for field, what in (("Policies", "policy"), ("Roles", "role")):
        remaining = {link["ID"] for link in new.get(field) or ()}
        yield from (f"{what} {link['Name']}" for link in old.get(field) or () if link["ID"] not in remaining)
    for field, what, key in (
        ("ServiceIdentities", "service identity", "ServiceName"),
        ("NodeIdentities", "node identity", "NodeName"),
        ("TemplatedPolicies", "templated policy", "TemplateName"),
    ):
        for link in old.get(field) or ():
            if link not in (new.get(field) or ()):
                variable = (link.get("TemplateVariables") or {}).get("Name", "")
                where = link.get("Datacenter") or ", ".join(link.get("Datacenters") or ()) or "all datacenters"
                yield " ".join(filter(None, (what, link[key], variable, f"({where})")))
    yield from (f"its {field.lower()}" for field in ("Description", "Rules") if old.get(field) and not new.get(field))


def _merged_lists(call: Call, kind: str) -> set[str]:
    """Return the names of the list fields that an update appends to instead of replacing.

    As in Consul, only a role's lists are merged by default.
    """
    if kind == "role" and not call["no-merge"]:
        replaces = call["replace-templated-policy"] or call["replace-templated-policy-file"]
        return set(_PERMISSION_LISTS) - ({"TemplatedPolicies"} if replaces else set())
    return {name for name, flag in _PERMISSION_LISTS.items() if call.flags.get(f"merge-{flag}")}


def _cleared_fields(call: Call, kind: str) -> tuple[str, ...]:
    """Return the fields that an update clears unless a flag gives them a value."""
    has_description = "description" in call.given  # even an empty one
    if call["no-merge"]:
        cleared = (*_PERMISSION_LISTS, "Datacenters", "Rules")
        return (*cleared, "Description") if kind != "token" or has_description else cleared
    return ("Description",) if kind == "policy" and has_description else ()


def _merge(old: list[Json], new: list[Json]) -> list[Json]:
    """Merge two lists of policies, roles or identities of a token or role.

    An item in `new` replaces the item of the same name in `old`, including that item's datacenters.
    """

    def key(link: Json) -> str:
        named = {name: value for name, value in link.items() if name not in ("Datacenters", "TemplateVariables")}
        return json.dumps([named, link.get("TemplateVariables", {}).get("Name", "")], sort_keys=True)

    replaced = {key(link) for link in new}
    return [link for link in old if key(link) not in replaced] + new


def _written(call: Call, where: str, body: Json, query: Query | None = None) -> Json:
    answer = call.client.put(where, {name: value for name, value in body.items() if value != []}, query)
    answer.note_warning()
    return dict(json.loads(answer.body))


def _clone(call: Call, kind: str) -> None:
    found = _id(call, kind)
    with failing(f"Error cloning token {found!r}"):
        body = {"Description": call["description"]} if call["description"] else {}
        _show(call, kind, _written(call, path("acl", "token", found, "clone"), body))


def _bootstrap(call: Call, kind: str) -> None:
    body = {}
    if call.args:
        body["BootstrapSecret"] = read_secret(call.args[0])
        if not body["BootstrapSecret"]:
            raise Failed(f"{call.args[0]}: it holds no secret; omit the argument to have one generated")
    with failing("Failed ACL bootstrapping"):
        _show(call, "token", _written(call, path("acl", "bootstrap"), body))
    note("Save the SecretID now: it is a management token, and is not shown again.")


def _set_agent_token(call: Call, kind: str) -> None:
    if len(call.args) != 2:
        raise UsageError("give TYPE and TOKEN, such as: agent - (which reads the token from stdin)")
    name, token = call.args
    token = read_secret(STDIN) if token == STDIN else clean_secret(token, "TOKEN")
    with failing("Failed to set ACL token"):
        call.client.put(path("agent", "token", name), {"Token": token})
    say(f'ACL token "{name}" set successfully')


def _explain(call: Call, kind: str) -> int:
    resource, _, rest = (call.args or [""])[0].partition(":")
    verb, _, name = rest.partition(":")
    if not resource or not verb:
        raise UsageError("give the permission as RESOURCE:VERB:NAME, such as service:write:web")
    asked = {"resource": resource, "verb": verb, "name": name, "accessor": call["id"]}
    with failing("Error explaining the permission"):
        found = call.client.get(path("acl", "explain"), asked)
    if call.print_if_json(found):
        return 0 if found["allowed"] else 1
    say(f"{found['accessor']} {'may' if found['allowed'] else 'may not'} {resource}:{verb} {name}".rstrip())
    if found["rules"]:
        rows = [["", "Rule", "From"]]
        rows += [["*" if one["decides"] else "", one["rule"], one["source"]] for one in found["rules"]]
        say(columns(rows))
    else:
        say("No rule matches, so the default policy applies.")
    return 0 if found["allowed"] else 1


def _who_can(call: Call, kind: str) -> None:
    question, _, rest = (call.args or [""])[0].partition(":")
    verb, _, name = rest.partition(":")
    name = call.args[1] if len(call.args) > 1 else name
    if not question or not verb:
        raise UsageError("give the permission as RESOURCE:VERB NAME, such as service:write web")
    with failing("Error listing tokens and roles"):
        found = call.client.get(path("acl", "who-can"), {"resource": question, "verb": verb, "name": name})
    if call.print_if_json(found):
        return
    rows = [["Kind", "ID", "Name", "From"]]
    rows += [["token", one["AccessorID"], one["Description"], one["Source"]] for one in found["Tokens"]]
    rows += [["role", one["ID"], one["Name"], one["Source"]] for one in found["Roles"]]
    say(columns(rows) if len(rows) > 1 else f"Nobody may {question}:{verb} {name}".rstrip())
    if found["NotShown"]:
        note(f"and {found['NotShown']} more")


def _needs_name(permission: str) -> bool:
    """Tell whether a name must follow a permission such as `service:write`."""
    resource, *rest = permission.split(":")
    return len(rest) == 1 and resource not in ("acl", "keyring", "mesh", "operator", "peering")


def _lint(call: Call) -> int:
    """Check a policy file locally, without an agent."""
    from rostra.acl.lost_restrictions import lost_restrictions
    from rostra.acl.rules import BadRule, read_rules
    from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries

    if not call.args:
        raise UsageError("give a FILE, or - for stdin")
    source = call.args[0]
    text = read_text(source)
    try:
        document = parse_entries(text, source)
        rules = read_rules(document.entries)
    except SyntaxProblem as e:
        raise Failed(str(e)) from None
    except BadRule as e:
        raise Failed(f"{document.where(e.container, e.key)}: {e}") from None
    refused = {(id(one.container), one.key): f"refused, because {one.text}" for one in lost_restrictions(rules)}
    found = [
        (str(document.where(one.container, one.key)), refused.get((id(one.container), one.key), one.text))
        for one in rules.remarks
    ]
    if not rules.grants:
        found.append((source, "it grants nothing"))
    if not call.print_if_json([{"Where": where, "Message": message} for where, message in found]):
        for where, message in found:
            say(f"{where}: {message}")
    return 1 if found else 0


def _templates(call: Call, kind: str) -> None:
    with failing("Failed to retrieve the templated policy list"):
        found = call.client.get(path("acl", "templated-policies"))
    if not call.print_if_json(found):
        say(*sorted(found))


def _template(call: Call, kind: str) -> None:
    """Show a templated policy. For `preview`, substitute the name from -var or -file."""
    from rostra.acl.templates import NOMAD_CLIENT, problem, rules_of

    template = call["name"]
    name = _variable(call["var"][-1]) if call.flags.get("var") else ""
    if file := call.flags.get("file"):
        if template or name:
            raise UsageError("cannot combine -file with -name or -var")
        link, *others = read_templated_policies(file)
        if others:
            raise Failed(f"{file}: it has {len(others) + 1} templated policies; only one can be previewed at a time")
        template = link["TemplateName"]
        name = link["TemplateVariables"]["Name"]
    if not template:
        raise UsageError("-name is required; `rostra acl templated-policy list` lists the names")
    with failing(f"Error reading templated policy {template!r}"):
        found = call.client.get(path("acl", "templated-policy", "name", template))
    if "var" in call.flags:
        if wrong := problem(template, name):
            raise UsageError(wrong if name else f"{template} needs -var=name:VALUE")
        if template == NOMAD_CLIENT:  # its rules differ with and without a name
            found["Template"] = json.dumps(rules_of(template, name), separators=(",", ":"))
        else:
            found["Template"] = found["Template"].replace("${name}", name)
    if not call.print_if_json(found):
        say(tabbed_json(json.loads(found["Template"])))
        if call.flags.get("meta") and found.get("Schema"):
            say("Schema:", block(found["Schema"]))


#: The flags and arguments of each command's example.
_EXAMPLES = {
    "set-agent-token": "agent - < agent.token",
    "explain": "service:write:web",
    "who-can": "service:write web",
    "templated-policy read": "-name=builtin/service",
    "templated-policy preview": "-name=builtin/service -var=name:web",
    "policy create": "-name=readers -rules=@readers.hcl",
    "policy read": "-name=readers",
    "policy update": "-name=readers -rules=@readers.hcl",
    "policy delete": "-name=readers",
    "role create": "-name=ops -policy-name=readers",
    "role read": "-name=ops",
    "role update": "-name=ops -policy-name=writers",
    "role delete": "-name=ops",
    "token create": "-service-identity=web",
    "token read": "-self -expanded",
    "token update": "-id=6a1253d2 -append-policy-name=readers",
    "token delete": "-id=6a1253d2",
    "token clone": "-id=6a1253d2",
}


def _command(
    words: str,
    summary: str,
    run: Callable[[Call, str], int | None],
    *flags: Flag,
    max_args: int = 0,
    text: str = "",
    usage: str = "",
) -> Command:
    kind, _, verb = words.partition(" ")
    if kind in _IDS and verb in ("create", "read", "update", "list"):
        flags += (auth_method.META,)
    return Command(
        f"acl {words} [options]{usage}",
        summary,
        lambda call: run(call, kind),
        (*flags, auth_method.ALWAYS_TEXT if run in (_delete, _set_agent_token) else FORMAT),
        http_flags="server",
        max_args=max_args,
        text=text,
        example=f"rostra acl {words} {_EXAMPLES.get(words, '')}".rstrip(),
    )


_ACCESSOR_ID = Flag("accessor-id", "The same as -id.")
_DESCRIPTION = Flag("description", "Free-text description.")
_RULES = (
    Flag("rules", "Rules of the policy: inline, as @FILE, or as - for stdin."),
    Flag("valid-datacenter", "Datacenter in which the policy applies. Default for a new policy: all.", "texts"),
)
_VAR = Flag(
    "var",
    "Variable of a templated policy, as name:VALUE. Repeat it for each template that takes a name, in order.",
    "texts",
)
_LINKS = (
    Flag("policy-id", "ID of a policy to attach.", "texts"),
    Flag("policy-name", "Name of a policy to attach.", "texts"),
    Flag("service-identity", "Grant the permissions of a service, given as NAME or NAME:DC1,DC2.", "texts"),
    Flag("node-identity", "Grant the permissions of a node's agent, given as NAME:DATACENTER.", "texts"),
    Flag("templated-policy", "Attach a templated policy, given as NAME or NAME:DC1,DC2. See -var.", "texts"),
    Flag("templated-policy-file", 'File with blocks like TemplatedPolicy "builtin/service" { Name = "web" }.', "texts"),
    _VAR,
)
_ROLES = (
    Flag("role-id", "ID of a role to attach.", "texts"),
    Flag("role-name", "Name of a role to attach.", "texts"),
)
_REPLACE_TEMPLATES = (
    Flag("replace-templated-policy", "Replace the templated policies with this one.", "texts"),
    Flag("replace-templated-policy-file", "Replace the templated policies with those in this file.", "texts"),
)
_NO_LEGACY = "there are no legacy tokens; create a policy with -rules and a token for it"
#: The additional flags of each create command.
_CREATES = {"policy": (*unsupported("from-token", _NO_LEGACY), *unsupported("token-secret", _NO_LEGACY, "switch"))}
_APPEND = {
    flag.name: Flag(f"append-{flag.name}", f"Like -{flag.name}, but always adds to the existing list.", "texts")
    for flag in (*_LINKS, *_ROLES)
    if flag is not _VAR
}
#: The additional flags of each update command, and its help text.
_UPDATES = {
    "policy": (
        (Flag("no-merge", "Clear the description, rules and datacenters unless a flag sets them.", "switch"),),
        "Each flag replaces its field. The other fields keep their values.",
    ),
    "role": (
        (
            _APPEND["templated-policy"],
            _APPEND["templated-policy-file"],
            *_REPLACE_TEMPLATES,
            Flag("no-merge", "Replace the description and all lists with what the flags give.", "switch"),
        ),
        "Policies and identities are added to those that the role has. To remove any, use -no-merge.",
    ),
    "token": (
        (
            *_APPEND.values(),
            *_REPLACE_TEMPLATES,
            *unsupported("upgrade-legacy", _NO_LEGACY, "switch"),
            *(
                Flag(f"merge-{name}", f"Add to the token's {name.replace('-', ' ')} instead of replacing.", "switch")
                for name in _PERMISSION_LISTS.values()
            ),
            Flag("no-merge", "Also clear the lists that no flag names.", "switch"),
        ),
        """
A list that a flag names is replaced: after -policy-name=readers, readers is the token's only policy.
Lists that no flag names are kept. To add to a list, use an -append-… or -merge-… flag.""",
    ),
}
_CREATES["token"] = (
    Flag("accessor", "AccessorID of the new token. Default: a random UUID."),
    Flag("secret", "SecretID of the new token. Default: a random UUID."),
    Flag("local", "Make the token valid only in this datacenter.", "switch"),
    Flag("expires-ttl", "Time until the token expires, from 1m to 24h. Default: it never expires.", "duration"),
)
_READ_TOKEN = (
    Flag("self", "Read the token that is used for this request.", "switch"),
    Flag(
        "expanded",
        "Also show its roles, the rules of its policies, and the agent's defaults. Needs acl:read, even with -self.",
        "switch",
    ),
)


def _commands() -> dict[str, Command]:
    found = {
        "bootstrap": _command(
            "bootstrap",
            "Create the first management token (works only once, unless reset)",
            _bootstrap,
            max_args=1,
            usage=" [FILE|-]",
            text="FILE, or stdin with -, holds the SecretID for the token. By default it is random.",
        ),
        "set-agent-token": _command(
            "set-agent-token",
            "Set one of an agent's tokens",
            _set_agent_token,
            max_args=2,
            usage=" TYPE TOKEN|-",
            text="TYPE is default, agent, dns, config_file_service_registration, agent_recovery or replication.",
        ).replace(second_is_data=always),
        "explain": _command(
            "explain",
            "Show whether a token has a permission, and which rule decides",
            _explain,
            Flag("id", "Full AccessorID of the token to check. Default: the token that is used for this request."),
            max_args=1,
            usage=" RESOURCE:VERB:NAME",
            text="Permissions look like service:write:web, key:read:app/config or operator:read. Exit status 1:"
            " the permission is denied, or the request failed.",
        ),
    }
    found["who-can"] = _command(
        "who-can",
        "List the tokens and roles that have a permission",
        _who_can,
        max_args=2,
        usage=" RESOURCE:VERB [NAME]",
        text="Permissions look like service:write web, key:read app/config or operator:read.",
    ).replace(second_is_data=_needs_name)
    found["policy lint"] = Command(
        "acl policy lint FILE",
        "Check a policy file for errors and rules that have no effect",
        _lint,
        (FORMAT,),
        example="rostra acl policy lint web.hcl",
        max_args=1,
        text="Needs no agent. Exit status 1: a problem was found.",
    )
    template = Flag("name", "Name of the templated policy, such as builtin/service.")
    required = template.with_help(f"{template.help} Required.")
    schema = Flag("meta", "Also show the schema of its variables, if it has one.", "switch")
    file = Flag("file", "File with one templated policy, as for -templated-policy-file.")
    for verb, summary, run, *its in (
        ("list", "List the templated policies", _templates),
        ("read", "Show the rules of a templated policy", _template, required, schema),
        ("preview", "Show the rules that a templated policy produces for a name", _template, template, _VAR, file),
    ):
        found[f"templated-policy {verb}"] = _command(f"templated-policy {verb}", summary, run, *its)
    return found


def _object_commands() -> dict[str, Command]:
    """Return the commands that manage policies, roles and tokens."""
    found: dict[str, Command] = {}
    for kind, flags in (("policy", _RULES), ("role", _LINKS), ("token", (*_LINKS, *_ROLES))):
        ids = (
            Flag("id", f"{_IDS[kind]} of the {kind}, or a unique prefix of it."),
            *([_ACCESSOR_ID] if kind == "token" else []),
        )
        updating, text = _UPDATES[kind]
        named = Flag("name", f"Name of the {kind}.")
        name = () if kind == "token" else (named,)  # a token is not found by its name
        new = _CREATES.get(kind, ())
        new_name = named if kind == "token" else Flag("name", f"Name of the {kind}. Required.")
        cas = (
            Flag("cas", f"Change the {kind} only if its ModifyIndex equals -modify-index.", "switch"),
            Flag("modify-index", f"Expected ModifyIndex for -cas, as `acl {kind} read -meta` shows it.", "whole"),
        )
        updating = (*updating, *cas)
        own = _READ_TOKEN if kind == "token" else ()
        found |= {
            f"{kind} create": _command(
                f"{kind} create", f"Create a {kind}", _create, _DESCRIPTION, new_name, *flags, *new
            ),
            f"{kind} read": _command(f"{kind} read", f"Show a {kind}", _read, *ids, *name, *own),
            f"{kind} update": _command(
                f"{kind} update", f"Update a {kind}", _update, *ids, _DESCRIPTION, named, *flags, *updating, text=text
            ),
            f"{kind} delete": _command(f"{kind} delete", f"Delete a {kind}", _delete, *ids, *name, *cas),
            f"{kind} list": _command(f"{kind} list", f"List every {kind}", _list),
        }
    clone = _command(
        "token clone",
        "Create a token with the same permissions as another",
        _clone,
        Flag("id", "AccessorID of the token to clone, or a unique prefix of it. A login's token cannot be cloned."),
        _ACCESSOR_ID,
        _DESCRIPTION,
    )
    return found | {"token clone": clone}


def _version_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.shared import versions

    return versions.OF_POLICY


COMMANDS: CommandTable = {
    **_commands(),
    **_object_commands(),
    **auth_method.COMMANDS,
    **deferred(_version_commands, "policy history", "policy diff", "policy rollback", "policy purge"),
}
