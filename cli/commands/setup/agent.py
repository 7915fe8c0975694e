"""`rostra agent`: starts the agent, which parses its own flags (`agent/config/`)."""

from rostra.cli.command import Command

_ABOUT = "Run the agent of this host until it is interrupted. With -server or -dev, also run a server."


def _run(argv: list[str]) -> int:
    from rostra.runtime.process import tuning

    tuning.begin_imports()
    from rostra.agent.main import main

    return main(argv)


def help_with_settings(noun: str, about: str) -> str:
    from rostra.agent import config

    return f"Usage: rostra {noun} [options]\n\n  {about}\n\nCommand Options\n\n{config.usage()}"


COMMANDS = {
    "": Command(
        "agent [options]",
        "Run an agent",
        program=_run,
        program_help=lambda: help_with_settings("agent", _ABOUT),
        example="rostra agent -dev\nrostra agent -config-dir=/etc/rostra.d",
    )
}
