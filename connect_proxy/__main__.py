"""`python -m rostra.connect_proxy`: the same as `rostra connect proxy`, without importing the command line."""

import sys

from rostra.runtime.process import signals

signals.survive()

from rostra.connect_proxy.run import main  # noqa: E402 - signals must be harmless while this loads

sys.exit(main())
