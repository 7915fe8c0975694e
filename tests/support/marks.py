"""Marks for some of a test's cases."""

from collections.abc import Collection
from typing import Any

import pytest


def long_except(cases: Collection[Any], *in_ci: Any) -> list[Any]:
    """Return the values of one parameter. All but those `in_ci` are marked `long`."""
    assert all(case in cases for case in in_ci), f"{in_ci} are not all among the cases"
    return [pytest.param(case, marks=() if case in in_ci else pytest.mark.long) for case in cases]
