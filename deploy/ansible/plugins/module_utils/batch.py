"""The requests of several hosts, which a server handles in one run of the module `rostra_nodes`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import Api, Refused, explained

#: A host's request, with its node's `name`, or the answer to it.
Fields = dict[str, Any]
#: The answer for each node's name. One with an `error` fails that host alone.
Answers = dict[str, Fields]


class Batch:
    def __init__(self, module: AnsibleModule, api: Api) -> None:
        self.module = module
        self.api = api
        self.nodes: list[Fields] = module.params["nodes"]
        self.data_dir = Path(module.params["data_dir"])
        #: One line for each change, without secrets.
        self.changes: list[str] = []

    def should(self, change: str) -> bool:
        """Record a change, and return whether to make it, which is not so in check mode."""
        self.changes.append(change)
        return not self.module.check_mode

    def answer_each(self, handle: Callable[[Fields], Fields | None]) -> Answers:
        """Handle each node's request. Raises Refused if the agent does not respond, because all would fail alike."""
        answers = {}
        for node in self.nodes:
            earlier_changes = len(self.changes)
            try:
                answer = handle(node) or {}
            except Refused as error:
                if not error.status:
                    raise
                answer = {"error": explained(error)}
            answers[node["name"]] = {"changed": len(self.changes) > earlier_changes, **answer}
        return answers


def rejected(message: str) -> Refused:
    """Return the error that fails one node's request."""
    return Refused(409, message)
