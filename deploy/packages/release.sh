#!/bin/sh
# make release: build everything that is published from the last commit, into build/release.
# Uncommitted changes have no effect. With the same zlib, dpkg and rpm, a commit always gives the same bytes.
set -eu
venv=$1
umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
source=$scratch/rostra
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH LC_ALL=C
unset ROSTRA_BUILD_CACHE # a release has nothing from an earlier build
git archive --prefix=rostra/ HEAD | tar -x --no-same-permissions -C "$scratch"

make -s -C "$source" PYTHON="$venv/bin/python" ARCH="x86_64 aarch64" ENVOY=1 CLOUDS= \
    wheelhouse deb envoy-deb rpm envoy-rpm sbom >&2
"$source/build/venv/bin/python" -m uv build --quiet --system-certs --sdist --python "$venv/bin/python" \
    --build-constraints "$source/constraints.txt" --out-dir "$scratch/sdist" "$source"

rm -rf build/release
mkdir -p build/release
cp "$source"/build/rostra*.deb "$source"/build/rostra*.rpm "$source"/build/rostra-*.tar.gz \
    "$source"/build/wheels/rostra-*.whl "$source"/build/sbom-*.json build/release
# The sdist has the times of this build, so it is packed again.
sdist=$(basename "$scratch"/sdist/*.tar.gz)
tar -x -C "$scratch/sdist" -f "$scratch/sdist/$sdist"
tar -C "$scratch/sdist" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
    -cf - "${sdist%.tar.gz}" | gzip -n >"build/release/$sdist"
cd build/release
sha256sum -- * >SHA256SUMS
cat SHA256SUMS
