"""The author of a write, as the Raft log and the history of versions store it.

The text is a node's name, or `ACCESSOR at NODE` if a token made the write. For the token of a login, a tab and the
login's subject follow. The subject's spaces are percent-encoded, because readers split at the last " at ".
"""

from typing import NamedTuple


class Actor(NamedTuple):
    accessor: str
    node: str
    subject: str


def token_actor(accessor: str, node: str, subject: str) -> str:
    """Return the actor of a write with a token. No AccessorID or node name can pass for a subject."""
    text = f"{accessor} at {node}".replace("\t", " ")
    if not subject:
        return text
    return text + "\t" + subject.replace("%", "%25").replace(" ", "%20")


def without_subject(actor: str) -> str:
    return actor.partition("\t")[0]


def read_actor(actor: str) -> Actor:
    text, _, subject = actor.partition("\t")
    accessor, _, node = text.rpartition(" at ")
    return Actor(accessor, node, subject.replace("%20", " ").replace("%25", "%") if accessor else "")
