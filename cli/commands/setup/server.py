"""`rostra server`: starts only the server process (service mode), with the agent's flags."""

from rostra.cli.command import Command
from rostra.cli.commands.setup.agent import help_with_settings

_ABOUT = "Run only the server process. The agent of this host connects to it. Takes the agent's flags."


def _run(argv: list[str]) -> int:
    from rostra.runtime.process import tuning

    tuning.begin_imports()
    from rostra.agent import run

    return run.main_server(argv)


COMMANDS = {
    "": Command(
        "server [options]",
        "Run a server process without its agent",
        program=_run,
        program_help=lambda: help_with_settings("server", _ABOUT),
        example="rostra server -config-dir=/etc/rostra.d",
    )
}
