"""Marks for some of a test's cases."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest


def nightly_except(cases: Collection[Any], *in_every_run: Any) -> list[Any]:
    """Return the values of one parameter. All but those `in_every_run` are marked `nightly`."""
    assert all(case in cases for case in in_every_run), f"{in_every_run} are not all among the cases"
    return [pytest.param(case, marks=() if case in in_every_run else pytest.mark.nightly) for case in cases]
