"""`rostra recovery-key create|status`: manages the key with which a cluster can be rebuilt from a snapshot.

The CLI generates the key pair, and writes the key file to disk before it sends the public key to the servers. The
cluster therefore never uses a recovery key whose private key was not saved.
"""

import base64
import json
import os
from typing import TYPE_CHECKING

from rostra.cli.api import ApiError, Client, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import note, say, wide_columns
from rostra.runtime.parsing.inputs import read_secret
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.runtime.storage.recovery_key import RecoveryKey

KEY_FLAG = Flag("recovery-key", "File with the cluster's recovery key; - reads it from standard input.")
_PATH = path("operator", "recovery-key")


def read_key(name: str) -> RecoveryKey:
    from rostra.runtime.storage.recovery_key import RecoveryKey

    with failing("Error reading the recovery key"):
        try:
            return RecoveryKey.parse(read_secret(name))
        except RostraError as e:
            raise Failed(f"{name}: {e.message}") from None


def create_key(client: Client, file: str, *, replace: bool = False) -> dict[str, str]:
    """Write a new recovery key to `file`, register it with the cluster, and return its status. Raises Failed."""
    from rostra.cli.streams import is_stream, output_file
    from rostra.runtime.storage.recovery_key import RecoveryKey

    current = client.get(_PATH)
    if current["ID"] and not replace:
        raise Failed(f"the cluster already has recovery key {current['ID']}; use -replace to replace it")
    key = RecoveryKey.generate(current["ClusterID"])
    try:
        with output_file(file, put=os.link) as output:
            output.write(key.line())
    except FileExistsError:
        raise Failed(f"{file} already exists, and a key file is never overwritten; choose another name") from None
    except OSError as e:
        raise Failed(f"{file}: {e.strerror}") from None
    try:
        body = {"PublicKey": base64.b64encode(key.public_key).decode(), "Replaces": current["ID"]}
        return dict(json.loads(client.put(_PATH, body).body))
    except Failed as e:
        if isinstance(e, ApiError) and e.code < 500:
            if not is_stream(file):
                os.unlink(file)
            raise
        raise Failed(f"{e}. If `rostra recovery-key status` shows {key.id}, keep {file}; otherwise delete it") from None


def _create(call: Call) -> None:
    from rostra.cli.streams import is_stdout, teller

    if not call.args or not call.args[0]:
        raise UsageError("name the FILE to write the key to")
    if is_stdout(call.args[0]) and call["format"] == "json":
        raise UsageError("standard output cannot carry both the key and -format=json")
    with failing("Error creating the recovery key"):
        made = create_key(call.client, call.args[0], replace=call["replace"])
    if call.print_if_json(made):
        return
    teller(call.args[0])(f"Wrote recovery key {made['ID']} of cluster {made['ClusterID']} to {call.args[0]}")
    note("Move the file off the servers, and store it apart from the snapshots.")
    note("It does not open earlier snapshots, so save one now: rostra snapshot save FILE")


def _status(call: Call) -> None:
    with failing("Error reading the recovery key's status"):
        found = call.client.get(_PATH)
    if call.print_if_json(found):
        return
    rows = [("Cluster", found["ClusterID"]), ("Recovery key", found["ID"] or "none")]
    say(wide_columns(rows + ([("Created", found["CreateTime"])] if found["ID"] else [])))
    if not found["ID"]:
        note("Without one, the cluster cannot be rebuilt from a snapshot. Create it: rostra recovery-key create FILE")


COMMANDS = {
    "create": Command(
        "recovery-key create [options] FILE",
        "Create the key that rebuilds the cluster from a snapshot",
        _create,
        (Flag("replace", "Replace the current key. Earlier snapshots still need the previous key.", "switch"), FORMAT),
        http_flags="agent",
        max_args=1,
        text="""
Run it on a server, with a token that has operator:write and acl:write. FILE gets mode 0600 and is never overwritten.
The servers keep only the public half of the key. See docs/operate/disaster-recovery.md.""",
        example="rostra recovery-key create recovery.key",
    ),
    "status": Command(
        "recovery-key status [options]",
        "Show the ID of the cluster's recovery key",
        _status,
        (FORMAT,),
        http_flags="agent",
        example="rostra recovery-key status",
    ),
}
