"""`rostra logout`: deletes the ACL token in use, which must have been created by a login."""

from rostra.cli.api import path
from rostra.cli.command import Call, Command
from rostra.cli.errors import failing


def _logout(call: Call) -> None:
    with failing("Error destroying token"):
        call.client.put(path("acl", "logout"), method="POST")


COMMANDS = {
    "": Command(
        "logout [options]",
        "Delete a token that was created by login",
        _logout,
        http_flags="server",
        example="rostra logout -token-file=token",
    )
}
