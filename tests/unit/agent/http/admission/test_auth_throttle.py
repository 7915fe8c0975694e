import pytest

from rostra.agent.http.admission.rate_limit import ADDRESSES_MAX, FREE, WAIT_MAX_S, AuthThrottle


def test_delay_grows_with_the_number_of_unknown_tokens() -> None:
    now = [1000.0]
    guesses = AuthThrottle(lambda: now[0])
    assert [guesses.wait_s("a") for _ in range(FREE)] == pytest.approx([0.0] * FREE)
    assert guesses.wait_s("a") == pytest.approx(0.1)
    assert guesses.wait_s("a") == pytest.approx(0.2)
    assert guesses.wait_s("b") == pytest.approx(0.0)
    assert max(guesses.wait_s("a") for _ in range(100)) == pytest.approx(WAIT_MAX_S)
    now[0] += 60
    assert guesses.wait_s("a") == pytest.approx(0.0)


def test_tracked_addresses_are_limited() -> None:
    guesses = AuthThrottle(lambda: 1000.0)
    for i in range(2 * ADDRESSES_MAX):
        guesses.wait_s(str(i))
    assert len(guesses._buckets) == ADDRESSES_MAX
