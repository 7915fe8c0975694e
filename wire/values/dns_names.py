"""Finds the valid names of nodes and services that cannot be looked up in DNS."""

_LABEL_BYTES_MAX = 63


def node_name_warnings(name: str) -> list[str]:
    """Return a warning if DNS cannot find the node. A name may have several labels, as a full host name has."""
    if all(map(_is_label, name.split("."))):
        return []
    return [f'DNS cannot find the node "{name}": each part between dots must have 1 to {_LABEL_BYTES_MAX} characters']


def service_name_warnings(name: str) -> list[str]:
    """Return a warning if DNS cannot find the service. The HTTP API and the mesh find it under any name."""
    if "." in name:
        return [f'DNS cannot find the service "{name}", because it takes the text before a dot for a tag: use "-"']
    if not _is_label(name):
        return [f'DNS cannot find the service "{name}": its name is longer than {_LABEL_BYTES_MAX} bytes']
    return []


def _is_label(text: str) -> bool:
    return 0 < len(text.encode(errors="replace")) <= _LABEL_BYTES_MAX
