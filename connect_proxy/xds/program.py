"""The entry point that starts Envoy. This module's name must not change.

The proxy supervisor (`rostra connect proxies`) starts Envoy by running this module by name. An upgrade does not restart
the supervisor. A supervisor of the previous release must therefore still find this module in the new release.
"""

import sys

if __name__ == "__main__":
    from rostra.agent.proxies.xds.program import main

    main(*sys.argv[1:])
