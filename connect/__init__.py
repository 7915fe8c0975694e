"""Native mesh integration for Python applications, without a proxy. docs/guides/mesh.md has an example."""

from rostra.connect.service import Refused, Service

__all__ = ["Refused", "Service"]
