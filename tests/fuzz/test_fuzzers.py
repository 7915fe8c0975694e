"""Each fuzzer with a fixed seed. `make fuzz-api`, `make fuzz-dns` and `make fuzz-http` do the long runs."""

import pytest

from tests.fuzz.api import NO_NAMESPACE
from tests.support.modules import run_module

pytestmark = [pytest.mark.slow, pytest.mark.long]

#: The API fuzzer compares its memory after every 10,000 requests. The HTTP fuzzer needs 20,000 to reach HTTPS.
REQUESTS = {"api": 40_000, "dns": 30_000, "http": 20_000}


@pytest.mark.parametrize("fuzzer", REQUESTS)
@pytest.mark.seeds(2)
def test_fuzzer_finds_nothing(fuzzer, seed):
    status = run_module(f"tests.fuzz.{fuzzer}", f"-n{REQUESTS[fuzzer]}", f"--seed={seed}")

    if status == NO_NAMESPACE:
        pytest.skip("cannot create a network namespace")
    assert status == 0
