"""The keeper of a transparent proxy's rules reads its settings from them."""

import pytest

from rostra.cli.firewall.redirect_rules import Redirect, ruleset, settings_of


@pytest.mark.parametrize(
    "how",
    [
        Redirect(15001, 21000, 0, [], ["60900"], [], [], []),
        Redirect(
            15002, 21001, 80, ['"www-data"', "7"], ['"rostra"', "0"], ["1-9", "81"], ["25"], ["10.0.0.0/8", "fd::/64"]
        ),
    ],
)
def test_settings_are_read_only_from_unedited_rules(how):
    rules = ruleset(how, 0)
    assert settings_of(rules) == how
    assert settings_of(rules.replace("fib daddr type local", "meta mark 1")) is None


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("keep-redirect", "name the file"),
        ("keep-redirect /missing", "No such file"),
        ("keep-redirect /dev/null", "was not written by"),
        ("redirect-traffic -restore -dry-run", "-dry-run has no effect with -restore"),
    ],
)
def test_bad_input_is_refused(rostra_cli, words, error):
    done = rostra_cli("connect", *words.split())
    assert done.status == 1
    assert error in done.err
