"""Decide whether a directory on the controller outlasts the run, so that it can hold the only copy of a key."""

from __future__ import annotations

import tempfile
from collections.abc import Container, Mapping
from pathlib import Path

from .variables import COLLECTION

#: AWX sets one of these variables for each job.
_JOB_VARIABLES = ("awx_job_id", "tower_job_id")
#: ansible-runner keeps a job's files here if it runs the job in a container.
_JOB_DIRECTORY = "/runner/"
#: ansible-runner copies the project to a directory with this prefix if it isolates the job without a container.
_ISOLATED_COPY = "/runner_di_"


def why_not_lasting(
    directory: str, here: str, variables: Container[str], environ: Mapping[str, str], *, is_chosen: bool
) -> str:
    """Return why the files in a directory may be lost, or "".

    `here` is Ansible's working directory. `is_chosen` says that the user has named the directory.
    """
    if Path(directory).resolve().is_relative_to(COLLECTION):
        return f"{directory} is inside the collection, which an upgrade replaces"
    artifacts = environ.get("AWX_ISOLATED_DATA_DIR", "")  # ansible-runner sets it
    is_job = any(name in variables for name in _JOB_VARIABLES) or "AWX_PRIVATE_DATA_DIR" in environ
    is_temporary = Path(here).is_relative_to(tempfile.gettempdir()) or _ISOLATED_COPY in here
    is_copy = is_job or here.startswith(_JOB_DIRECTORY) or (artifacts and is_temporary)
    if is_copy and Path(directory).is_relative_to(here):
        return f"{directory} is in the job's copy of the project, which may be discarded"
    if not is_chosen and artifacts.startswith(_JOB_DIRECTORY):
        return "this run is in an execution environment, whose files are discarded"
    return ""
