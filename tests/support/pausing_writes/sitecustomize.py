"""Stop a write of the offline permissions for ever, at the step whose number is in the file $PAUSE_AT.

There is a step before and after each system call. The file is deleted when its step is reached.
"""

import itertools
import os
import sys
import threading
import traceback
from pathlib import Path

PAUSE_AT = Path(os.environ["PAUSE_AT"])
steps = itertools.count()


def step():
    paths = (str(frame.f_locals.get("path")) for frame, _ in traceback.walk_stack(sys._getframe()))
    is_storing = any(path.endswith("offline/permissions") for path in paths)
    if is_storing and PAUSE_AT.exists() and next(steps) == int(PAUSE_AT.read_text()):
        os.remove(PAUSE_AT)
        threading.Event().wait()


def with_steps(call):
    def wrapped(*arguments, **options):
        step()
        result = call(*arguments, **options)
        step()
        return result

    return wrapped


for name in ("fchmod", "fsync", "replace"):
    setattr(os, name, with_steps(getattr(os, name)))
