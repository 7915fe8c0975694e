name: Before a release

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: ${{ matrix.suite }}
    strategy:
      fail-fast: false
      matrix:
        suite: [all, lab]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: buildpack-deps:bookworm
      # Tests create namespaces, cgroups and overlay mounts. An overlay cannot be written on the container's own.
      options: --privileged --init --cgroupns=host --volume /tmp --sysctl net.ipv6.conf.all.disable_ipv6=0
    env:
      DEBIAN_11_MIRROR: ${{ vars.DEBIAN_11_MIRROR }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the lab takes a release's Ansible collection from its commit
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run install ${{ matrix.suite }}

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --file Containerfile --tag rostra .
      - run: docker run --detach --name rostra --publish 127.0.0.1:8500:8500 rostra
      - run: curl --fail --retry 30 --retry-delay 1 --retry-all-errors -X PUT -d yes http://127.0.0.1:8500/v1/kv/works
      - run: docker exec rostra rostra kv get works
      - run: docker exec rostra curl --fail http://localhost:8500/v1/status/leader
      - run: docker logs rostra
        if: failure()

  uv-python:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx install "$(grep ^uv== constraints.txt)"
      - run: uv python install # the version in .python-version
      - run: make demo test PYTHON="$(uv python find --managed-python)"
