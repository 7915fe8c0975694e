#!/bin/sh
# make release: all that is published of the last commit, into build/release. What is not committed has no part in it.
# The same commit gives the same bytes where Python and dpkg are the same.
set -eu
venv=$1
umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
source=$scratch/rostra
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
PIP_CONSTRAINT=$source/constraints.txt # for setuptools as well, which writes its version into the wheel
export SOURCE_DATE_EPOCH PIP_CONSTRAINT LC_ALL=C
export PIP_NO_CACHE_DIR=1 # a wheel that pip has built earlier has other times in it
git archive --prefix=rostra/ HEAD | tar -x --no-same-permissions -C "$scratch"

make -s -C "$source" PYTHON="$venv/bin/python" deb envoy-deb sbom >&2
"$venv/bin/python" -m venv "$scratch/tool"
"$scratch/tool/bin/python" -m pip install --quiet --disable-pip-version-check build
"$scratch/tool/bin/python" -m build --sdist --outdir "$scratch/sdist" "$source" >"$scratch/log" 2>&1 || { cat "$scratch/log" >&2; exit 1; }

rm -rf build/release
mkdir -p build/release
cp "$source"/build/rostra*.deb "$source"/build/wheels/rostra-*.whl "$source/build/sbom.json" build/release
sdist=$(basename "$scratch"/sdist/*)
for_hosts=$("$venv/bin/python" -c 'import platform, sys; print("py%d.%d-%s" % (*sys.version_info[:2], platform.machine()))')
cp "$source"/build/rostra-*.tar.gz "build/release/${sdist%.tar.gz}-wheelhouse-$for_hosts.tar.gz"
# The archive has the times of this build, so it is packed anew.
tar -x -C "$scratch/sdist" -f "$scratch/sdist/$sdist"
tar -C "$scratch/sdist" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
    -cf - "${sdist%.tar.gz}" | gzip -n >"build/release/$sdist"
cd build/release
sha256sum -- * >SHA256SUMS
cat SHA256SUMS
