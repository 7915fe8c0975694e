"""The Ansible pages of the manual, as readers follow them: each section's commands, in their order."""

import re
import shlex
from collections.abc import Iterator

from tests.support.lab.collection import Ansible
from tests.support.processes import REPO

PAGES = (REPO / "docs/operate/ansible.md", REPO / "docs/operate/ansible-sites.md")
_EXPORT = "CONSUL_HTTP_TOKEN_FILE=/etc/rostra/management-token"
#: What the fixtures `wheelhouse` and `installed` do.
PREPARING = ("make ", "ansible-galaxy ")


def sections() -> dict[str, list[str]]:
    """{heading: commands}"""
    found: dict[str, list[str]] = {}
    for part in (part for page in PAGES for part in page.read_text().split("\n## ")[1:]):
        text = re.sub(r"```.*?```", "", part, flags=re.DOTALL)
        found[part.splitlines()[0]] = re.findall(r"^(?: {4}| {7})(\S.*)$", text, re.MULTILINE)  # 7: in a numbered step
    return found


def follow(ansible: Ansible, section: str) -> Iterator[str]:
    """Run a section's commands and return their output. Raises AssertionError with the output of one that fails."""
    for line in sections()[section]:
        if not line.startswith(PREPARING):
            yield _run(ansible, shlex.split(line, comments=True))


def _run(ansible: Ansible, words: list[str]) -> str:
    if words[0] != "ansible-playbook":
        return ansible.lab.hosts["s1"].said("env", _EXPORT, *words)
    assert words[1:3] == ["-i", "hosts.yml"], words
    done = ansible.play(words[3].removeprefix("rostra.rostra."), *words[4:])
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
