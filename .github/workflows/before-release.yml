name: Before a release

on:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  target:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [mutants, test-combinations, test-container, sim-links, torture, torture-sites, fuzz-http, fuzz-api, fuzz-dns]
        include:
          - { target: fuzz-dns, packages: bind9-dnsutils }
          - { target: test-combinations, packages: bind9-dnsutils iproute2 nftables }
          - { target: test-container, packages: bind9-dnsutils crun iproute2 mmdebstrap podman }
          - { target: torture, packages: bind9-dnsutils iproute2 libfaketime nftables }
          - { target: torture-sites, packages: bind9-dnsutils iproute2 nftables vde-switch vde-wirefilter }
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: buildpack-deps:bookworm
      # The combination and container tests, the torture tests and the API fuzzer create namespaces.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Debian packages
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends python3-venv ${{ matrix.packages }}
      - run: make ${{ matrix.target }}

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
      - run: uv python install 3.14
      - run: make demo test PYTHON="$(uv python find --managed-python 3.14)"
