"""Remove unknown fields with an empty value from the body of a request.

Consul's Go client sends many fields even when they are not set, and each release adds some. An empty one asks for
nothing, so it is ignored. An unknown field with a value stays in the body, where `fields.py` refuses it.
"""

from __future__ import annotations

from typing import Any

from rostra.agent.definitions.schema import Many, MapOf, Table
from rostra.mesh.fields import says_nothing


def drop_empty_unknown(table: Table, raw: Any, *, is_json: bool = True) -> list[str]:
    """Remove such fields from `raw` in place, at every depth, and return their names.

    `is_json`: fields have only their API names. Otherwise they are spelled as in a definition. Values of the wrong type
    are left for the decoder to report.
    """
    dropped: list[str] = []
    for block in raw if type(raw) is list else (raw,):
        if type(block) is not dict:
            continue
        for name, value in list(block.items()):
            field = table.in_json(name) if is_json else table.in_body(name)
            if field is None:
                if says_nothing(name, value):
                    dropped.append(name)
                    del block[name]
            elif isinstance(form := field.form, Table):
                dropped += drop_empty_unknown(form, value, is_json=is_json)
            elif isinstance(form, Many):
                dropped += drop_empty_unknown(form.table, value, is_json=is_json)
            elif isinstance(form, MapOf) and type(value) is dict:
                dropped += drop_empty_unknown(form.table, list(value.values()), is_json=is_json)
    return dropped
