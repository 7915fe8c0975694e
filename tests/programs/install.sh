#!/bin/sh
# Install the programs that tests/programs runs. A second run with the same versions does nothing.
# They are for tests only and are never shipped: Nomad, Vault and Terraform are under the Business Source License.
set -eu
cd "$(dirname "$0")/../.."
prefix=$PWD/.peers/programs
receivers=tests/programs/receivers
servers=$PWD/.peers/servers

# Usage: conda_install DIRECTORY PACKAGE...
conda_install() {
    directory=$1
    shift
    [ "$(cat "$directory/versions" 2>/dev/null)" != "$*" ] || return 0
    if command -v micromamba >/dev/null; then
        rm -rf "$directory"
        micromamba create --yes --quiet --prefix "$directory" --channel conda-forge "$@" >/dev/null
        echo "$*" >"$directory/versions"
    else
        echo "micromamba is not on the PATH: the tests that need $* will skip" >&2
    fi
}

# Usage: pip_install DIRECTORY REQUIREMENTS_FILE
pip_install() {
    if ! cmp -s "$2" "$1/requirements.txt"; then
        "${PYTHON:-python3}" -m venv --clear "$1"
        "$1/bin/pip" install --quiet --disable-pip-version-check --no-compile -r "$2"
        cp "$2" "$1/requirements.txt"
    fi
}

conda_install "$prefix" 'nomad>=1.11,<1.12' 'vault>=2.0,<2.1' 'traefik>=3.7,<3.8' 'opentofu>=1.11,<1.12' \
    'terraform>=1.15,<1.16' 'terraform-provider-consul>=2.23,<2.24' 'jaeger-all-in-one>=1.31,<1.32'

# Debian's packages of these servers would start system services. They bring their own openssl and other tools, so their
# directory stays off the PATH.
conda_install "$servers" 'nginx>=1.31,<1.32' 'postgresql>=18,<19' 'redis-server>=8.8,<8.9'
pip_install "$servers/python" tests/programs/applications/served/requirements.txt

# An S3 server that checks signatures, and its clients.
conda_install "$PWD/.peers/s3" 'seaweedfs>=4.18,<4.19' 'rclone>=1.73,<2'
pip_install "$PWD/.peers/s3/python" tests/programs/object_store/requirements.txt

# The first two packages are for Nomad's bridge networking, which sidecars and gateways use.
if ! ls /usr/lib/cni/bridge /usr/sbin/iptables-legacy /usr/sbin/haproxy /usr/sbin/collectd >/dev/null 2>&1; then
    set -- containernetworking-plugins iptables haproxy collectd-core
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
    else
        echo "install the Debian packages $*, or the tests that need them will skip" >&2
    fi
fi

# Datadog's test agent and the tracing SDKs.
pip_install "$prefix/python" $receivers/requirements.txt

# The OpenAPI validator, client generator and fuzzer. They bring rich, which structlog would import in every agent.
pip_install "$prefix/openapi" tests/programs/openapi-requirements.txt

# oidc-provider, statsd and Express; TypeScript and its OpenAPI client.
for directory in $receivers tests/programs/typescript; do
    if cmp -s "$directory/package-lock.json" "$directory/node_modules/.installed"; then
        continue
    elif command -v npm >/dev/null; then
        npm ci --prefix "$directory" --omit=optional --ignore-scripts --silent --no-audit --no-fund
        cp "$directory/package-lock.json" "$directory/node_modules/.installed"
    else
        echo "npm is not on the PATH: the tests that need the packages of $directory will skip" >&2
    fi
done
