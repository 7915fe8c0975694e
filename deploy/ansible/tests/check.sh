#!/bin/sh
# Check the collection with ansible-lint and ansible-test sanity. Both tools want the collection at the place where it would be installed.
# Arguments go to ansible-test sanity.
set -eu
tools=$PWD/build/ansible-tools
[ -x "$tools/bin/ansible-lint" ] || {
    "${PYTHON:-python3}" -m venv "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check -c constraints.txt ansible-lint
}
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$scratch/ansible_collections/rostra"
cp -rL deploy/ansible "$scratch/ansible_collections/rostra/rostra"
cd "$scratch/ansible_collections/rostra/rostra"
export PATH="$tools/bin:$PATH" ANSIBLE_COLLECTIONS_PATH="$scratch" LC_ALL=C.UTF-8
ansible-lint --offline --profile=production
# ansible-test would fetch pip from a host of its own. Python brings one, and the package index has the wanted version.
mkdir -p "$tools/.ansible/test/cache"
cat >"$tools/.ansible/test/cache/get_pip_24_2.py" <<'PYTHON'
import subprocess, sys
for words in (["ensurepip"], ["pip", "install", *(word for word in sys.argv if "==" in word)]):
    subprocess.run([sys.executable, "-m", *words], check=True)
PYTHON
ln -sf get_pip_24_2.py "$tools/.ansible/test/cache/get_pip_25_2.py" # each pinned ansible-core names another version
HOME=$tools ansible-test sanity "$@" --python "$(python -c 'import sys; print("%d.%d" % sys.version_info[:2])')"
