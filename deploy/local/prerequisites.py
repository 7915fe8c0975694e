"""Check this Python and the programs named as arguments. Exit with one message that says what to install.

The Makefile runs this before it installs anything. The file must parse on every Python, so it has no annotations and
no f-strings.
"""

# ruff: noqa: UP031

import importlib
import os
import platform
import re
import sys

#: As in .python-version.
SHIPPED_PYTHON = (3, 14)
#: On a later Python, the wheel of orjson needs this glibc, which Debian 12 and RHEL 9 lack. pip then compiles it.
ORJSON_GLIBC = (2, 39)
ENVOY_GLIBC = (2, 31)
#: The modules that a Python lacks if it was compiled without a library's headers, and Debian's package of each.
HEADER_PACKAGES = {"ctypes": "libffi-dev", "sqlite3": "libsqlite3-dev", "ssl": "libssl-dev", "zlib": "zlib1g-dev"}
#: The programs whose package has another name.
PROGRAM_PACKAGES = {
    "dpkg-deb": "dpkg",
    "rpmbuild": "rpm (RHEL: rpm-build)",
    "actionlint": "actionlint (conda-forge)",
    "npm": "nodejs (conda-forge)",
}
OTHER_PYTHON = (
    "install Python %d.%d from your distribution or with `uv python install %d.%d`, so that it is on the PATH, or add"
    " PYTHON=/path/to/python3 to the command"
) % (SHIPPED_PYTHON * 2)


def main(programs):
    if programs == ["--after-failure"]:
        sys.exit(advice_after_failure())
    problems = list(python_problems()) + list(program_problems(programs))
    if problems:
        sys.exit("\n  - ".join(["Rostra's prerequisites are not met:"] + problems))  # noqa: RUF005


def advice_after_failure():
    """Return the likely remedy if pip has failed, or None."""
    if sys.version_info[:2] > SHIPPED_PYTHON and glibc_version() < ORJSON_GLIBC:
        return "If orjson did not compile, install Rust. Or run `make clean`, and " + OTHER_PYTHON
    return None


def python_problems():
    if not sys.platform.startswith("linux"):
        yield "this system is %s: use a virtual machine or container with Linux" % platform.system()
        return
    if sys.version_info < SHIPPED_PYTHON:
        yield "%s is Python %s: %s" % (sys.executable, platform.python_version(), OTHER_PYTHON)
        return
    if not (can_import("venv") and can_import("ensurepip")):
        package = "python%d.%d-venv" % sys.version_info[:2]
        yield "%s cannot create a virtual environment: install the package %s" % (sys.executable, package)
    for module, package in sorted(HEADER_PACKAGES.items()):
        if not can_import(module):
            remedy = "compile it again with %s installed, or %s" % (package, OTHER_PYTHON)
            yield "%s lacks the module %s: %s" % (sys.executable, module, remedy)


def program_problems(programs):
    directories = os.environ.get("PATH", os.defpath).split(os.pathsep)
    for program in programs:
        if program == "envoy":  # pip installs it
            if sys.version_info >= SHIPPED_PYTHON and glibc_version() < ENVOY_GLIBC:
                yield "Envoy needs glibc %d.%d: use a system that docs/get-started/install.md lists" % ENVOY_GLIBC
        elif not any(os.access(os.path.join(directory, program), os.X_OK) for directory in directories):
            yield "`%s` is not on the PATH: install the package %s" % (program, PROGRAM_PACKAGES.get(program, program))


def glibc_version():
    """Return the major and minor version, or an empty tuple for another C library."""
    try:
        version = os.confstr("CS_GNU_LIBC_VERSION") or ""
    except (OSError, ValueError):
        return ()
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


def can_import(module):
    try:
        importlib.import_module(module)
    except ImportError:
        return False
    return True


if __name__ == "__main__":
    main(sys.argv[1:])
