"""Renew the locks in deploy/packages/locks/, and raise the revision if one changes.

The interpreter and its libraries get conda-forge's newest builds for the version in .python-version. The wheels get the
versions in constraints.txt. If anything fails, no file changes.
"""

import json
import re
import sys

import bundle
import interpreter
import rattler
import wheels
from build_cache import REPO


def renewed(python: str, architecture: str) -> str:
    """Return the new lock of the interpreter. Exits if a package would go back, as it does with an outdated mirror."""
    lock, content = interpreter.lock_of(architecture), interpreter.newest(python, architecture)
    versions = {package["name"]: package["version"] for package in json.loads(content)}
    for name, old in interpreter.locked(architecture).items() if lock.exists() else ():
        if name in versions and rattler.Version(versions[name]) < rattler.Version(old["version"]):
            raise SystemExit(
                f"{lock} has {name} {old['version']}, but the channel offers only {versions[name]}, which may lack"
                " security fixes: use an up-to-date mirror, or delete that file to accept the older version"
            )
    print(f"{architecture}: Python {versions['python']}, OpenSSL {versions['openssl']}", file=sys.stderr)
    return content


def main() -> None:
    python = (REPO / ".python-version").read_text().strip()
    locks = {interpreter.lock_of(one): renewed(python, one) for one in bundle.ARCHITECTURES}
    locks[wheels.lock_of(wheels.BASE)] = base = wheels.pinned(wheels.BASE, python, without=[])
    for name in bundle.ADDONS:
        locks[wheels.lock_of(name)] = wheels.pinned(name, python, without=re.findall(r"(?m)^(\S+)==", base))
    changed = [lock for lock, content in locks.items() if not lock.exists() or lock.read_text() != content]
    revision = int(bundle.REVISION.read_text())
    if not changed:
        print(f"The locks are up to date, and the revision stays {revision}.", file=sys.stderr)
        return
    bundle.REVISION.write_text(f"{revision + 1}\n")
    for lock in changed:
        lock.write_text(locks[lock])
    print(f"Revision {revision + 1} renews {', '.join(lock.name for lock in changed)}.", file=sys.stderr)


if __name__ == "__main__":
    main()
