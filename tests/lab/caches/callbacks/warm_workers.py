"""Runs in the lab's controller: do once what each play or each forked worker of Ansible would repeat."""

import gc
import os
from pathlib import Path

from ansible import constants
from ansible.plugins.callback import CallbackBase
from ansible.plugins.loader import filter_loader, test_loader


class CallbackModule(CallbackBase):
    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "warm_workers"

    def v2_playbook_on_start(self, playbook):
        # Ansible keeps the archive of each module here, for one run. If it chooses another name, the lab is only
        # slower.
        archives = Path(constants.DEFAULT_LOCAL_TMP, "ansiballz_cache")
        if not archives.exists():
            archives.symlink_to(os.environ["LAB_MODULE_ARCHIVES"])
        filter_loader.get("default")
        filter_loader.get("ansible.builtin.bool")
        test_loader.get("failed")
        test_loader.get("ansible.builtin.failed")
        gc.freeze()
        os.register_at_fork(after_in_child=gc.disable)
