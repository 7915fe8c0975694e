#!/usr/bin/env bash
# The built-in proxy and Envoy (L4, one worker) in one run of the shared mesh.py. ROSTRA_SHARED, RUNS and DUR are as in
# side_by_side.sh. With FULL=1 neither of the two resumes a session, so each new connection is a full handshake.
set -euo pipefail
cd "$(dirname "$0")/../.."
: "${ROSTRA_SHARED:?set ROSTRA_SHARED to the folder that holds bench/ and peers/}"
bin=$PWD/.venv/bin state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
export PATH=$bin:$PATH ROSTRA_BIN=$bin/rostra ENVOY_BIN=$bin/envoy
if [ -n "${FULL:-}" ]; then
    export ROSTRA_BIN=$state/rostra ENVOY_BIN=$state/envoy
    cat >"$ROSTRA_BIN" <<END
#!$bin/python -P
import sys
from rostra.cli.main import main
from rostra.connect_proxy.tls import TlsContexts
assert TlsContexts.remember
TlsContexts.remember = lambda *_: True
sys.exit(main())
END
    cat >"$ENVOY_BIN" <<END
#!/bin/sh
sed -i 's/"sni":/"max_session_keys": 0, "sni":/g' "\$2" && exec "$bin/envoy" "\$@"
END
    chmod +x "$ROSTRA_BIN" "$ENVOY_BIN"
fi
cd "$ROSTRA_SHARED/bench"
./mesh.py --runs "${RUNS:-2}" --dur "${DUR:-3}" --state "$state" mesh_targets/rostra.sh "mesh_targets/envoy.sh l4 1"
