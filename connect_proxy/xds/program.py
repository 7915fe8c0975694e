"""The entry point that starts Envoy. This module's name must not change.

An upgrade reloads the proxy supervisor (`rostra connect proxies`) without restarting it. A supervisor of the previous
release therefore starts Envoy by running this module, by name, from the new release.
"""

import sys

if __name__ == "__main__":
    from rostra.agent.xds.program import main

    main(*sys.argv[1:])
