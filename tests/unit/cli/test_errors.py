"""An OSError ends a command with a message that names the file only if there is one."""

import errno

import pytest

from rostra.cli.errors import Failed, failing_on_os_error


@pytest.mark.parametrize(
    ("what", "error", "message"),
    [
        ("", OSError(errno.ENOSPC, "No space left on device"), "No space left on device"),
        ("", OSError(errno.EACCES, "Permission denied", "a.json"), "a.json: Permission denied"),
        ("cannot write", OSError(errno.EACCES, "Permission denied", "a.json"), "cannot write: Permission denied"),
    ],
)
def test_message_of_an_os_error(what, error, message):
    with pytest.raises(Failed) as raised, failing_on_os_error(what):
        raise error

    assert str(raised.value) == message
