"""The generated tables of the reference match the code."""

import pytest

from docs.generate.reference_tables import REFERENCE, TABLES, generated


@pytest.mark.parametrize("page", TABLES)
def test_table_is_current(page: str) -> None:
    assert (REFERENCE / page).read_text() == generated(page), "run `make docs`"
