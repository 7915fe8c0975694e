"""The entry point that starts Envoy. This module's name must not change.

An upgrade reloads `rostra connect proxies` without restarting it, so the process of an earlier release starts Envoy
by running this module of the new one.
"""

import sys

if __name__ == "__main__":
    from rostra.agent.xds.program import main

    main(*sys.argv[1:])
