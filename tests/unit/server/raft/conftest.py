import io
from collections.abc import Iterator

import pytest

from rostra.runtime.observability import log


@pytest.fixture
def told() -> Iterator[io.StringIO]:
    """Capture the process log."""
    stream = io.StringIO()
    log.configure("info", stream=stream)
    yield stream
    log.configure("info")
