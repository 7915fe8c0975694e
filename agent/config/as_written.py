"""Reads configuration files and keeps their settings as written, so that `rostra migrate` can copy them."""

import os
from collections.abc import Sequence

from rostra.agent.config.loading import Loading
from rostra.agent.definitions.values import Kind
from rostra.agent.settings.writers import writer_of
from rostra.mesh.fields import Json


class ConfigFiles(Loading):
    """An agent's configuration files, except the file `besides`. `as_written` has each setting by its dotted key."""

    def __init__(self, paths: Sequence[str], besides: str = "") -> None:
        super().__init__()
        self.as_written: Json = {}
        for file in self.config_paths([("config-file", one) for one in paths]):
            if file != besides:
                self.writer = writer_of(file) if os.geteuid() == 0 else None
                self.read_file(file, "")
        self.choose()

    def take_setting(self, kind: Kind, item: object, where: str, key: str) -> None:
        super().take_setting(kind, item, where, key)
        if isinstance(item, list) and item and all(isinstance(block, dict) for block in item):
            item = {name: value for block in item for name, value in block.items()}
        before = self.as_written.get(key)
        if kind.combine and isinstance(before, dict) and isinstance(item, dict):
            item = before | item
        elif kind.combine and isinstance(before, list) and isinstance(item, list):
            item = before + item
        self.as_written[key] = item
