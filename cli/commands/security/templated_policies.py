"""Files of templated policies, for `-templated-policy-file`: `TemplatedPolicy "builtin/service" { Name = "web" }`."""

from collections.abc import Iterator

from rostra.cli.errors import Failed
from rostra.runtime.parsing.inputs import read_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_EXAMPLE = 'TemplatedPolicy "builtin/service" { Name = "web" }'


def read_templated_policies(file: str) -> list[dict[str, Any]]:
    """Return the templated policies of an HCL or JSON file as the API takes them. Raises Failed, InputError."""
    from rostra.acl.templates import problem
    from rostra.runtime.parsing.hcl import SyntaxProblem, parse_hcl, parse_json

    text = read_text(file)
    try:
        document = (parse_json if text.lstrip().startswith("{") else parse_hcl)(text, file)
    except SyntaxProblem as e:
        raise Failed(str(e)) from None

    def blocks(container: dict[str, Any], key: str) -> Iterator[dict[str, Any]]:
        for block in container[key] if isinstance(container[key], list) else [container[key]]:
            if not isinstance(block, dict):
                raise Failed(f"{document.where(container, key)}: {key} must be a block, as in {_EXAMPLE}")
            yield block

    found = []
    for key in document.value:
        if key.lower() != "templatedpolicy":
            raise Failed(f"{document.where(document.value, key)}: unknown key {key}; write {_EXAMPLE}")
        for templates in blocks(document.value, key):
            for template in templates:
                for variables in blocks(templates, template):
                    where = document.where(templates, template)
                    name = ""
                    for variable, name in variables.items():
                        if variable.lower() != "name" or not isinstance(name, str):
                            raise Failed(f"{where}: {variable}: the only variable is Name, which is a string")
                    if wrong := problem(template, name):
                        raise Failed(f"{where}: {wrong}")
                    found.append({"TemplateName": template, "TemplateVariables": {"Name": name}})
    if not found:
        raise Failed(f"{file}: it has no templated policy; write {_EXAMPLE}")
    return found
