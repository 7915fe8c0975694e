"""Runs on the lab's hosts: keep the bytecode of Ansible's modules, which Python would compile twice for each task.

Ansible sends each module as a ZIP archive of sources. The bytecode is stored under the hash of its source.
"""

import marshal
import os
import sys
from contextlib import suppress
from importlib.util import source_hash
from zipimport import zipimporter

PREFIX = "/dev/shm/bytecode"


class CachingImporter(zipimporter):
    def get_filename(self, fullname):
        name = fullname.rpartition(".")[2]
        return os.path.join(self.archive, self.prefix, name + ("/__init__.py" if self.is_package(fullname) else ".py"))

    def get_code(self, fullname):
        source = self.get_source(fullname)
        file = f"{PREFIX}.{os.geteuid()}.{fullname}.{source_hash(source.encode()).hex()}"
        with suppress(FileNotFoundError), open(file, "rb") as cached:
            return marshal.loads(cached.read())
        code = compile(source, fullname, "exec", dont_inherit=True)
        partial = f"{file}.{os.getpid()}"
        with open(partial, "wb") as out:
            marshal.dump(code, out)
        os.rename(partial, file)
        return code


def importer_of(path):
    if "/ansible_" not in path:
        raise ImportError("not a module of Ansible")
    return CachingImporter(path)


sys.path_hooks.insert(0, importer_of)
