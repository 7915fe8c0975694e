"""`rostra version`: prints the version and build of Rostra, and the version of the Consul API that it serves."""

import rostra
from rostra.cli.command import FORMAT, Call, Command
from rostra.cli.output import as_json, say
from rostra.runtime.consul_version import ANNOUNCED, default_consul_api, is_called_consul
from rostra.runtime.process import build


def _version(call: Call) -> None:
    """Print the versions. When run as `consul`, put Consul's version where installers and scripts expect it."""
    announced = ANNOUNCED[default_consul_api()]
    if call["format"] == "json":
        shown = {"Version": rostra.__version__, "ConsulAPI": announced}
        shown |= build.BUNDLE.as_json() if build.BUNDLE else {}
        if is_called_consul():
            shown |= {"Version": announced, "Revision": "", "Prerelease": "", "Rostra": rostra.__version__}
        say(as_json(shown, 3))
        return
    if is_called_consul():
        say(f"Consul v{announced}")
    say(f"Rostra v{rostra.__version__}")
    say(f"Speaks the HTTP API of Consul {announced}")
    if build.BUNDLE:
        say(build.BUNDLE.describe())


COMMANDS = {
    "": Command(
        "version [options]",
        "Print the version",
        _version,
        (FORMAT,),
        example="rostra version",
    )
}
