name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    name: ${{ matrix.stages }}
    strategy:
      fail-fast: false
      matrix:
        stages: [check, demo test skipped, slow, wheel, cost]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run install ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.stages }}
          path: |
            build/ci/
            build/tests/
