"""Decide whether a directory on the controller outlasts the run, so that it can hold the only copy of a key."""

from __future__ import annotations

from collections.abc import Container, Mapping
from pathlib import Path

from .variables import COLLECTION

#: AWX sets one of these variables for each job.
_JOB_VARIABLES = ("awx_job_id", "tower_job_id")
#: ansible-runner keeps a job's files here if it runs the job in a container.
_JOB_DIRECTORY = "/runner/"


def why_not_lasting(directory: str, variables: Container[str], environ: Mapping[str, str], *, is_chosen: bool) -> str:
    """Return why the files in a directory may be lost, or "". `is_chosen` says that the user has named it."""
    if Path(directory).resolve().is_relative_to(COLLECTION):
        return f"{directory} is inside the collection, which an upgrade replaces"
    is_job = any(name in variables for name in _JOB_VARIABLES) or "AWX_PRIVATE_DATA_DIR" in environ
    is_in_container = any(
        path.startswith(_JOB_DIRECTORY) for path in (directory, environ.get("AWX_ISOLATED_DATA_DIR", ""))
    )
    if not is_chosen and (is_job or is_in_container):
        return "this run is in an execution environment, whose files are discarded"
    return ""
