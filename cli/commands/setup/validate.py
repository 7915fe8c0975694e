"""`rostra validate`: reads configuration files as the agent would, without starting one."""

from typing import TYPE_CHECKING, Any

from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import joined, note, say, warn

if TYPE_CHECKING:
    from rostra.agent.config import Config


def _validate(call: Call) -> None:
    if not call.args:
        raise Failed("Must specify at least one config file or directory")
    from rostra.agent import config, startup_checks
    from rostra.wire.errors import BadRequest

    try:
        found = config.validate(call.args, call["config-format"] or "")
        startup_checks.check_secrets(found)
    except BadRequest as e:
        raise Failed(f"Config validation failed: {e.message}") from e
    except config.ConfigErrors as e:
        problems = joined(map(str, e.problems))
        raise Failed(f"Config validation failed: {problems}" if len(e.problems) == 1 else problems) from e
    for warning in found.warnings:
        note(warning)
    _check_upgrade(found, is_quiet=bool(call["quiet"]))
    if not call["quiet"]:
        from rostra.cli.commands.shared.upgrade_preview import upcoming_changes

        warn(*(f"after the upgrade: {change}" for change in upcoming_changes(found)))
        for obstacle in startup_checks.obstacles_on_this_host(found):
            warn(f"an agent would not start on this host with only these files: {obstacle}")
        say("Configuration is valid!")


def _check_upgrade(config: Config, *, is_quiet: bool) -> None:
    """Raise Failed if an earlier release runs here beside a node, a hold or a site that this one would refuse."""
    from rostra.cli.commands.shared.running_agent import own_agent
    from rostra.cli.commands.shared.upgrade_obstacles import find_obstacles

    client, is_earlier = own_agent(config, "") if config.data_dir and not config.dev else (None, False)
    if client is None or not is_earlier:
        return

    def get(path: str) -> tuple[Any, bool]:
        client.was_filtered = False
        try:
            return client.get(path), client.was_filtered
        except Failed:
            return None, False

    obstacles = find_obstacles(get)
    if obstacles.blocking:
        raise Failed(joined(f"Config validation failed: {obstacles.error()}".splitlines()))
    if not is_quiet:
        warn(*obstacles.warnings())


COMMANDS = {
    "": Command(
        "validate [options] FILE_OR_DIRECTORY...",
        "Check configuration files and directories without starting an agent",
        _validate,
        (
            Flag("config-format", "Format of all files, regardless of their extension: hcl or json."),
            Flag("quiet", "Omit the success message, and the warnings about upgrades and this host.", "switch"),
        ),
        text="On a host that an earlier release has run, it also says what the upgrade will change, and on a server\n"
        "for the cluster's data. It asks the running agent with CONSUL_HTTP_TOKEN, or else with the agent's token.\n"
        "It fails if that agent's cluster has a node, a hold or a linked site that this release would refuse.",
        max_args=None,
        example="rostra validate /etc/rostra.d",
    )
}
