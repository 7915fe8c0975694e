"""For applications in Python that take part in the mesh without a proxy. docs/guides/mesh.md has an example."""

from rostra.connect.service import Refused, Service

__all__ = ["Refused", "Service"]
