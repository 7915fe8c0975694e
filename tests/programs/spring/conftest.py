import pytest

from tests.programs.spring.application import GENERATIONS, build
from tests.support import maven


@pytest.fixture(scope="session")
def programs() -> dict[str, list[str]]:
    """The command of each generation."""
    if reason := maven.missing_tools():
        pytest.skip(reason)
    return {generation: build(generation) for generation in GENERATIONS}
