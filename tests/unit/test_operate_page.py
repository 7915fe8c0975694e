"""docs/operate/ansible.md is run by `make lab`, all of it."""

import re

from tests.lab.page import sections
from tests.support.processes import REPO


def test_each_section_is_followed_on_booted_hosts() -> None:
    tests = "".join(file.read_text() for file in (REPO / "tests/lab").glob("test_*.py"))
    followed = set(re.findall(r'follow\(ansible, "([^"]+)"\)', tests))
    assert followed == {heading for heading, commands in sections().items() if commands}
