"""Separates a command's output from the log of the in-process cluster, which shares its stderr."""

import re

import pytest

_LOG_LINE = re.compile(r"(?m)^\d{4}-\d\d-\d\dT[\d:.]+Z \[[A-Z]+\] .*\n")


def command_output(capsys: pytest.CaptureFixture[str]) -> str:
    """Return the captured stdout and stderr, without log lines."""
    out, err = capsys.readouterr()
    return out + _LOG_LINE.sub("", err)
