"""Connect the model of the inventory in `plugin_utils` to Ansible's variables. No step contacts a host."""

from __future__ import annotations

import datetime
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache, cached_property
from typing import Any

from ansible.inventory.host import Host
from ansible.plugins.action import ActionBase
from ansible_collections.rostra.rostra.plugins.module_utils.changes import redacted
from ansible_collections.rostra.rostra.plugins.plugin_utils import content, plays, preflight
from ansible_collections.rostra.rostra.plugins.plugin_utils.controller import why_not_lasting
from ansible_collections.rostra.rostra.plugins.plugin_utils.fleet import Fleet
from ansible_collections.rostra.rostra.plugins.plugin_utils.losses import losses
from ansible_collections.rostra.rostra.plugins.plugin_utils.model import SETTINGS, Inventory, Node
from ansible_collections.rostra.rostra.plugins.plugin_utils.rules import checked_model
from ansible_collections.rostra.rostra.plugins.plugin_utils.run import Run
from ansible_collections.rostra.rostra.plugins.plugin_utils.templates import VaultValues, parts
from ansible_collections.rostra.rostra.plugins.plugin_utils.variables import OF_PLAYBOOKS, PREFIX, Invalid, Variables

try:
    from ansible._internal._datatag._tags import Origin, SourceWasEncrypted, VaultedValue
except ImportError:  # before ansible-core 2.19
    Origin = None

Json = dict[str, Any]
_ENCRYPTED_TYPES = ("EncryptedString", "AnsibleVaultEncryptedUnicode")
#: The beginnings of the variables that all hosts share, but that `hostvars` lacks.
_OF_THE_PLAY = ("hostvars", "ansible_play_", "ansible_search_path", "role_path")
_OMITTED = "__omit_place_holder__"


class ActionModule(ActionBase):
    _requires_connection = False
    _VALID_ARGS = frozenset({"step", "scope"})

    def run(self, tmp: None = None, task_vars: Json | None = None) -> Json:
        self._vars = task_vars or {}
        steps = {
            "read_host": self._read_host,
            "check_inventory": self._check_inventory,
            "check_destroy": self._check_destroy,
            "check_run": self._check_run,
            "check_host": self._check_host,
            "check_losses": self._check_losses,
            "read_content": self._read_content,
            "place_key": self._place_key,
            "summarize": self._summarize,
        }
        return {**super().run(tmp, task_vars), "changed": False, **steps[self._task.args["step"]]()}

    def _read_host(self) -> Json:
        node = Node(self._host, self._variables(self._vars), self._inventory)
        return {**checked_model(node), "vault_values": self._vault_values(node.variables, SETTINGS)}

    def _check_inventory(self) -> Json:
        if problem := plays.strategy_problem(self._task.get_play().strategy, self._vars["ansible_play_hosts_all"]):
            return {"failed": True, "msg": problem}
        hosts = self._vars["ansible_play_batch"]
        models = {str(host): model for host in hosts if (model := self._raw(host).get("rostra_model"))}
        fleet = Fleet(self._inventory, models, self._task.args["scope"])
        result = fleet.check()
        extra = self._task.get_variable_manager().extra_vars
        for name in (name for name in OF_PLAYBOOKS if name not in extra):
            for host in (host for host in models if name in self._raw(host)):
                fleet.warnings.add(host, f"{name} has no effect in the inventory: pass it with -e")
        problems = fleet.problems.lines()
        warnings = fleet.warnings.lines()
        secrets = self._all_vault_values(models) if problems or warnings else ()
        for warning in warnings:
            self._display.warning(redacted(warning, secrets))
        return {"failed": True, "msg": [redacted(line, secrets) for line in problems]} if problems else result

    def _check_destroy(self) -> Json:
        """Check `rostra_destroy` as the keyword `hosts` sees it, which is without the inventory's variables."""
        given = self._task.get_variable_manager().get_vars(play=self._task.get_play())
        problem = plays.destroy_problem(self._variables(given).get("rostra_destroy"))
        return {"failed": True, "msg": problem} if problem else {}

    def _check_run(self) -> Json:
        run = self._run(self._vars["ansible_play_batch"])
        problems = run.problems(self._results("rostra_previewed_deletions"), self._results("rostra_read_firewalls"))
        return {"failed": True, "msg": problems} if problems else {}

    def _check_host(self) -> Json:
        operator = self._templar.template(self._vars["rostra_operator_host"])
        anchors = self._raw(operator).get("rostra_looked", {}).get("host", {}).get("anchors", [])
        model = self._vars["rostra_model"]
        host = self._vars["rostra_looked"]["host"]
        for warning in preflight.listener_warnings(model, host):
            self._display.warning(f"{self._host}: {warning}")
        result = preflight.judge(model, host, operator, anchors)
        if limits := result.pop("limits"):
            result.update(msg=limits, _ansible_verbose_always=True)
        problems = result.pop("problems")
        return {"failed": True, "msg": f"{self._host}: {'; '.join(problems)}"} if problems else result

    def _check_losses(self) -> Json:
        """Do the part of `check_run` that a play needs if it changes a host without preparing it."""
        model = self._vars["rostra_model"]
        errors = list(losses(model, self._vars["rostra_looked"]["host"])) if "agent_config" in model else []
        return {"failed": True, "msg": errors} if errors else {}

    def _read_content(self) -> Json:
        """Read the variables that the check has compared with all others, even if their server is down."""
        model = self._vars["rostra_model"]
        writer = self._vars.get("rostra_fleet", {}).get("writers", {}).get(model["site"], self._host)
        variables = self._variables(self._vars) if writer == self._host else self._inventory.node(writer).variables
        wanted = content.wanted_objects(variables, is_secondary=model["is_follower"])
        return {"content": {**wanted, "vault_values": self._vault_values(variables, content.CLUSTER_WIDE)}}

    def _place_key(self) -> Json:
        model = self._vars["rostra_model"]
        directory = os.path.normpath(os.path.join(model["here"], model["recovery_key_dir"]))
        is_chosen = model["recovery_key_dir"] != "." or "rostra_recovery_key_dir" in self._raw(self._host)
        obstacle = why_not_lasting(directory, model["here"], self._vars, os.environ, is_chosen=is_chosen)
        return {"directory": directory, "obstacle": obstacle}

    def _summarize(self) -> Json:
        listed = [one["nodes"]["any"] for one in self._results("rostra_listed_members") if "nodes" in one]
        members = [name for one in listed for name in one.get("members", ())]
        run = self._run(self._vars["ansible_play_hosts"])
        return {"lines": run.summary(members, self._vars["ansible_play_hosts_all"])}

    @property
    def _host(self) -> str:
        return str(self._vars["inventory_hostname"])

    @cached_property
    def _inventory(self) -> Inventory:
        return Inventory(
            self._vars["groups"],
            lambda host: self._variables(self._as_in_own_task(host), host),
            os.getcwd(),
            lambda host: self._variables(self._raw(host), host),
        )

    def _as_in_own_task(self, host: str) -> Mapping[str, Any]:
        """Return a host's variables with those of the play, its imports and its roles, which `hostvars` lacks."""
        if host == self._host:
            return self._vars
        raw = self._raw(host)
        play = self._task.get_play()
        if host in self._vars["ansible_play_hosts_all"] or plays.selects(play.hosts, host, raw.get("group_names", ())):
            stand_in = Host(host)  # the real one is not accessible, but `raw` has all that it and its groups define
            stand_in.vars = dict(raw)
            found = self._task.get_variable_manager().get_vars(play=play, host=stand_in, task=self._task)
            return {**found, "group_names": raw["group_names"]}
        address = raw.get("rostra_model", {}).get("bind_address")  # from an earlier play, with its own variables
        return {**raw, "rostra_bind_address": address} if address else raw

    @cached_property
    def _raw(self) -> Any:
        """The function that returns a host's variables as `hostvars` has them, but with their templates unevaluated."""

        def raw(host: str) -> Mapping[str, Any]:
            return self._vars["hostvars"].raw_get(host) if host in self._vars["hostvars"] else {}

        return cache(raw)

    def _run(self, hosts: Iterable[str]) -> Run:
        return Run(self._inventory, self._vars["rostra_fleet"], {str(host): self._raw(host) for host in hosts})

    def _results(self, registered: str) -> list[Json]:
        return self._vars.get(registered, {}).get("results", [])

    def _variables(self, raw: Mapping[str, Any], other_host: str = "") -> Variables:
        """Return a host's variables. Templates of another host can use the role's defaults, as in its own tasks."""

        @cache
        def templar() -> Any:
            if not other_host:
                return self._templar
            shared = {name: value for name, value in self._vars.items() if name.startswith(_OF_THE_PLAY)}
            shared["rostra_is_server"] = other_host in self._inventory.servers
            defaults = self._task._role.get_default_vars() if self._task._role else {}
            scope = {**defaults, **shared, **raw}
            return self._templar.copy_with_new_env(available_variables=scope)

        def render(value: Any) -> Any:
            try:
                return _plain(templar().template(value) if _may_have_templates(value) else value)
            except Exception as error:  # before 2.19, Ansible passes on whatever a filter raises
                if type(error).__name__ == "AnsibleValueOmittedError":
                    return None
                raise ValueError(_reason(error)) from None

        return Variables(raw, render)

    def _vault_values(self, variables: Variables, names: Iterable[str]) -> list[str] | None:
        """Return the values from Ansible Vault within these variables, or None if the run has no Vault password."""
        if not self._loader._vault.secrets:
            return None
        finder = VaultValues(variables.raw, self._is_encrypted)
        found: set[str] = set()
        for name in (PREFIX + name for name in names):
            with suppress(Invalid):
                if not variables.is_default(name):
                    found.update(finder.within(variables.raw[name], variables.get(name)))
        return sorted(found)

    def _is_encrypted(self, value: Any) -> bool:
        """Return whether a value is encrypted itself, or was read from an encrypted file."""
        if type(value).__name__ in _ENCRYPTED_TYPES:
            return True
        if Origin is None:
            is_listed = type(value) in (str, int, float) and value in self._decrypted_scalars
            return is_listed or _is_encrypted_file(getattr(value, "ansible_pos", (None,))[0])
        origin = Origin.get_tag(value)
        is_marked = VaultedValue.is_tagged_on(value) or SourceWasEncrypted.is_tagged_on(value)
        return is_marked or _is_encrypted_file(origin and origin.path)

    @cached_property
    def _decrypted_scalars(self) -> set[Any]:
        """The scalars of all encrypted files. Before 2.19, Ansible keeps no origin for numbers, or for JSON."""
        files = [data for path, data in self._loader._FILE_CACHE.items() if _is_encrypted_file(path)]
        return {part for part in parts(files) if type(part) in (str, int, float)}

    def _all_vault_values(self, models: Mapping[str, Json]) -> set[str]:
        found = {value for model in models.values() for value in model["vault_values"] or ()}
        seen = set()
        for host in self._inventory.hosts if self._loader._vault.secrets else ():
            variables = self._inventory.node(host).variables
            names = [name for name in content.CLUSTER_WIDE if id(variables.raw.get(PREFIX + name)) not in seen]
            seen.update(id(variables.raw.get(PREFIX + name)) for name in names)
            found.update(self._vault_values(variables, names) or ())
        return found


def _may_have_templates(value: Any) -> bool:
    return any(
        "{" in part if isinstance(part, str) else type(part).__name__ in _ENCRYPTED_TYPES for part in parts(value)
    )


def _plain(value: Any) -> Any:
    """Return a value as JSON's types, without Ansible's marks and without the parts that are `omit`."""
    if isinstance(value, Mapping):
        return {_plain(key): _plain(item) for key, item in value.items() if not _is_omitted(item)}
    if isinstance(value, (list, tuple, set)):
        return [_plain(item) for item in value if not _is_omitted(item)]
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, (int, float)):
        return int(value) if isinstance(value, int) else float(value)
    if isinstance(value, datetime.date):
        return value.isoformat()
    text = value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)
    return None if _is_omitted(text) else "".join([text, ""])  # `str` keeps Ansible's subclasses


def _is_omitted(value: Any) -> bool:
    return isinstance(value, str) and value.startswith(_OMITTED)


def _reason(error: Exception) -> str:
    """Return the cause of a failed evaluation. Ansible before 2.19 puts the whole value before it."""
    first_line = (getattr(error, "message", "") or str(error)).partition("\n")[0]
    return re.split(r"[}\]]: ", first_line.partition(". String: ")[0])[-1][:200]


@cache
def _is_encrypted_file(path: str | None) -> bool:
    with suppress(OSError, TypeError), open(path, "rb") as file:
        return file.read(14) == b"$ANSIBLE_VAULT"
    return False
