#!/bin/sh
# Install the programs that tests/programs runs. A second run with the same versions does nothing.
# They are for tests only and are never shipped: Nomad, Vault and Terraform are under the Business Source License.
set -eu
prefix=$(cd "$(dirname "$0")/../.." && pwd)/.peers/programs
set -- 'nomad>=1.11,<1.12' 'vault>=2.0,<2.1' 'traefik>=3.7,<3.8' 'opentofu>=1.11,<1.12' \
    'terraform>=1.15,<1.16' 'terraform-provider-consul>=2.23,<2.24'

if [ "$(cat "$prefix/versions" 2>/dev/null)" != "$*" ]; then
    if command -v micromamba >/dev/null; then
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$@" >/dev/null
        echo "$*" >"$prefix/versions"
    else
        echo "micromamba is not on the PATH: the tests with Nomad, Vault, Terraform, OpenTofu and Traefik will skip" >&2
    fi
fi

# Nomad's bridge networking, which sidecars and gateways use.
if [ ! -x /usr/lib/cni/bridge ] || [ ! -x /usr/sbin/iptables-legacy ]; then
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
            containernetworking-plugins iptables >/dev/null
    else
        echo "the Debian packages containernetworking-plugins and iptables are missing: Nomad's mesh tests will skip" >&2
    fi
fi
