"""The copier's main loop. It reads its settings and then one job per line from stdin, and ends with stdin.

`server/migration/__init__.py` defines the terms.
"""

import ctypes
import json
import signal
import sys

from rostra.cli.migration.client import KeptClient
from rostra.cli.migration.mirror import Mirror
from rostra.runtime.clients.client_tls import context_from_pems
from rostra.runtime.observability import log_queue
from rostra.runtime.process import signals

_PR_SET_PDEATHSIG = 1


def main() -> None:
    log_queue.protect_streams()
    if sys.platform == "linux":  # the copier of a killed leader must not finish its pass
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    signals.survive(signal.SIGINT, signal.SIGHUP)
    settings = json.loads(sys.stdin.buffer.readline())
    access = settings["consul"]
    consul = KeptClient(access["addresses"], access["token"], context_from_pems(access["ca_pem"], access["client_pem"]))
    mirror = Mirror(consul, KeptClient([f"unix://{settings['socket']}"], settings["token"]))
    for line in sys.stdin.buffer:
        sys.stdout.write(json.dumps(mirror.run(json.loads(line))) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
