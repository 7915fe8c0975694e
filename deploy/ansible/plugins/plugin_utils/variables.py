"""The documented `rostra_*` variables, and their conversion to the types in the roles' argument specifications."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.common.validation import check_type_bool, check_type_dict, check_type_int
from ansible.module_utils.common.yaml import yaml_load

from ..module_utils.shapes import as_list
from .templates import may_hide_absence

PREFIX = "rostra_"
COLLECTION = Path(__file__).resolve().parents[2]


def _options(role: str) -> dict[str, Any]:
    document = yaml_load((COLLECTION / "roles" / role / "meta/argument_specs.yml").read_text())
    return document["argument_specs"]["main"]["options"]


#: The specification and the default of each variable of the role `rostra`.
SPECS = {**_options("rostra"), "rostra_monitoring": {"type": "bool"}}
DEFAULTS = {**yaml_load((COLLECTION / "roles/rostra/defaults/main.yml").read_text()), "rostra_monitoring": False}
#: The variables whose empty value removes something. The role's defaults leave them unset, so that a play can tell
#: an undefined one from an empty one. If there is nothing to remove, both have the same effect.
EMPTY = {
    **{PREFIX + name: [] for name in ("intentions", "config_entries", "services", "checks", "offline_key_prefixes")},
    PREFIX + "clouds": [],
    **{PREFIX + name: {} for name in ("policies", "kv", "exports", "config")},
    **{PREFIX + name: False for name in ("mesh_gateway", "firewall", "envoy")},
    **{PREFIX + name: 0 for name in ("https_port", "max_feature_level")},
}
DEFAULTS.update(EMPTY)
#: The variables of the roles that also work without the role `rostra`. These read them unconverted.
OF_OTHER_ROLES = {
    name: spec
    for role in ("rostra_dns", "rostra_monitoring")
    for name, spec in _options(role).items()
    if name not in SPECS
}
#: Playbooks read these in keywords, before any task runs.
OF_PLAYBOOKS = ("rostra_agents_at_once", "rostra_destroy")
#: Lists whose items cannot contain a comma, so that `-e rostra_lost=s2,s3` has two.
_COMMA_SEPARATED = (
    "rostra_clouds",
    "rostra_lost",
    "rostra_datacenters",
    "rostra_outbound_only_datacenters",
    "rostra_consul_cluster_addresses",
)
_NAMED_ERRORS_MAX = 10
_TYPE_NAMES = {
    "bool": "true or false",
    "int": "a whole number",
    "dict": "a mapping",
    "str": "one value",
    "path": "one path",
}


class Invalid(Exception):
    """A variable has no usable value. The message begins with its name, and says what to do."""


class Variables:
    """One host's variables. `render` evaluates the templates in a value, and raises ValueError if it cannot."""

    def __init__(self, raw: Mapping[str, Any], render: Callable[[Any], Any] = lambda value: value) -> None:
        self.raw = raw
        self._render = render

    def is_default(self, name: str) -> bool:
        """Return whether a variable is absent, or is written exactly like its default."""
        value = self.raw.get(name)
        is_comparable = isinstance(value, (str, int, list, dict))  # comparing a value from Vault would decrypt it
        return value is None or (is_comparable and value == DEFAULTS.get(name))

    def is_emptied(self, name: str) -> bool:
        """Return whether a variable that converts to an empty value says so explicitly. Raises Invalid."""
        value = self.get(name)
        is_blank = value is None or (isinstance(value, str) and not value.strip())
        has_only_blanks = isinstance(value, list) and bool(value)
        return not (is_blank or has_only_blanks or may_hide_absence(self.raw[name], self.raw))

    def get(self, name: str) -> Any:
        """Return a variable as plain data, or None if it is absent or has no value. Raises Invalid."""
        try:
            return self._render(self.raw[name]) if name in self.raw else None
        except ValueError as error:
            raise Invalid(f"{name} cannot be evaluated: {error}") from None

    def converted(self, name: str) -> Any:
        """Return a variable in its documented type, or None if its default applies. Raises Invalid."""
        value = None if self.is_default(name) else self.get(name)
        if name in _COMMA_SEPARATED and isinstance(value, str) and not value.lstrip().startswith("["):
            value = [part.strip() for part in value.split(",") if part.strip()]
        return convert(name, value, SPECS[name])


def undefined_error(name: str, loss: str) -> str:
    """Return the message for a variable of `EMPTY` that is undefined, although it has something to remove."""
    return (
        f"{name} is undefined or has no explicit value, so the play would {loss}."
        f" Check its name, and that its file is loaded. If you want that, write `{name}: {json.dumps(EMPTY[name])}`"
    )


def convert(name: str, value: Any, spec: Mapping[str, Any]) -> Any:
    """Return a value in the type of its specification. An empty number or switch gives None. Raises Invalid."""
    kind = spec["type"]
    is_empty = value in ("", [], {})
    if value is None or kind == "raw":
        return value
    if kind == "list":
        of_items = {**spec, "type": spec["elements"]}
        items = []
        errors = []
        for number, item in enumerate(as_list(value)):
            try:
                items.append(convert(f"{name}[{number}]", item, of_items))
            except Invalid as error:
                errors.append(str(error))
        if errors:
            raise Invalid(together(errors))
        return [item for item in items if item is not None]
    if kind in ("str", "path"):
        return _text(name, "" if is_empty or value is False else value, spec)
    if is_empty and kind != "dict":
        return None
    try:
        if kind == "dict":
            return _fields(name, {} if is_empty else check_type_dict(value), spec)
        if kind == "bool":
            return check_type_bool(value)
        if value is not True:
            return int(check_type_int(value))
    except (TypeError, ValueError):
        pass
    raise _wrong_type(name, value, kind)


def together(errors: list[str]) -> str:
    """Return the errors in one variable's items as one message."""
    others = [f"and {len(errors) - _NAMED_ERRORS_MAX} more errors"] if len(errors) > _NAMED_ERRORS_MAX else []
    return "; ".join(errors[:_NAMED_ERRORS_MAX] + others)


def _text(name: str, value: Any, spec: Mapping[str, Any]) -> str:
    if isinstance(value, (list, dict)):
        raise _wrong_type(name, value, spec["type"])
    if "choices" not in spec:
        return str(value)
    if str(value).lower() not in spec["choices"]:
        raise Invalid(f"{name} must be one of: {', '.join(filter(None, spec['choices']))}")
    return str(value).lower()


def _fields(name: str, given: dict[str, Any], spec: Mapping[str, Any]) -> dict[str, Any]:
    options = spec.get("options")
    if options is None:
        return json.loads(json.dumps(given))  # as a module gets it, with text for all keys
    fields = {str(key).lower(): value for key, value in given.items()}
    if len(fields) < len(given):
        raise Invalid(f"{name} has a field twice, in different letter case: remove one")
    if unknown := sorted(fields.keys() - options.keys()):
        raise Invalid(f"{name} has the unknown field {', '.join(unknown)}: use {', '.join(options)}")
    for key, option in options.items():
        if option.get("required") and fields.get(key) in (None, "", []):
            raise Invalid(f"{name} has no {key}: add it")
        if "choices" in option and fields.get(key, "") is None:  # the default of `action` would allow
            raise Invalid(f"{name}.{key} must be one of: {', '.join(option['choices'])}")
    return {key: convert(f"{name}.{key}", value, options[key]) for key, value in fields.items() if value is not None}


def _wrong_type(name: str, value: Any, kind: str) -> Invalid:
    shape = {list: "a list", dict: "a mapping"}.get(type(value), repr(value)[:64])
    return Invalid(f"{name} must be {_TYPE_NAMES[kind]}, not {shape}")
