"""The conditions with which a matcher runs or skips an HTTP filter."""

from typing import Literal

from rostra.mesh.fields import Json


def has_header(side: Literal["Request", "Response"], name: str, pattern: str = r"\C+") -> Json:
    """Return the predicate for a header whose whole value matches a regular expression."""
    source = {"@type": f"type.googleapis.com/envoy.type.matcher.v3.Http{side}HeaderMatchInput", "header_name": name}
    value = {"safe_regex": {"google_re2": {}, "regex": pattern}}
    return {"single_predicate": {"input": {"name": name, "typed_config": source}, "value_match": value}}


def lacks_header(side: Literal["Request", "Response"], name: str, pattern: str = r"\C+") -> Json:
    return {"not_matcher": has_header(side, name, pattern)}


def if_any(predicates: list[Json], action: Json) -> Json:
    """Return a matcher that takes the action with this typed config if one of at least two predicates holds."""
    matcher = {"predicate": {"or_matcher": {"predicate": predicates}}}
    return {"matcher_list": {"matchers": [matcher | {"on_match": {"action": {"name": "-", "typed_config": action}}}]}}
