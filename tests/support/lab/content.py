"""Runs the code of the module `rostra_content` in this process, with the `rostra` command that it calls."""

import contextlib
import importlib
import io
from types import SimpleNamespace

import pytest

from rostra.cli.main import main as rostra
from tests.support.ansible import Ansible


@pytest.fixture
def module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Ansible(tmp_path).directory)
    return importlib.import_module("ansible_collections.rostra.rostra.plugins.modules.rostra_content")


def _run_command(words, environ_update, **_options):
    token = environ_update["ROSTRA_HTTP_TOKEN"]
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()) as errors:
        status = rostra([*words[1:3], *([f"-token={token}"] if token else []), *words[3:]])
    return status, output.getvalue(), errors.getvalue()


#: In place of Ansible's object for a module's host.
HOST = SimpleNamespace(
    params={"ca_file": None}, get_bin_path=lambda name, required: name, run_command=_run_command, warn=lambda text: None
)
