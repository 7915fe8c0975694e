"""The commands of a secondary are checked like those of the state tests."""

from tests.support.state.derived import derived_data_is_checked

__all__ = ["derived_data_is_checked"]
