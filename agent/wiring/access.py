"""Applies the cluster's access policy to all parts of an agent, at the start and after each change."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path

from rostra.agent.cluster.access.authorizers import AgentAuthorizers, with_recovery_token
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.config.access import policy_of
from rostra.agent.context import Agent
from rostra.agent.process.reload import Reload
from rostra.agent.settings.table import Config
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.stored_policy import PREFIX, read_policy, write_policy
from rostra.wire.conventions.access_policy import OPEN

log = logging.get("agent")

_PART = "stored access policy"
_STRICTER_PART = "ACL settings"


class AccessControl:
    """Keeps an agent at the stricter of its own access policy and its server's.

    Create it before the agent serves anything. Call `connected` for each new connection, before any response of that
    server is handled.
    """

    def __init__(self, agent: Agent, reload: Reload, tasks: Tasks) -> None:
        config = agent.config
        self._agent = agent
        self._reload = reload
        self._tasks = tasks
        self._own = policy_of(config)
        self._directory = Path(data_dir(config)) if data_dir(config) else None
        self._writer = BackgroundWriter(Path(data_dir(config), PREFIX))
        self._of_servers = read_policy(self._directory) if self._directory else OPEN
        self._is_stored = True
        authorizers = AgentAuthorizers(
            agent.servers,
            config.acl_down_policy,
            agent.token_watches.store,
            denies_by_default=self._own.denies_requests,
        )
        self._authorize = with_recovery_token(authorizers, config.node_name, lambda: agent.tokens.recovery)
        self._authorize_recent = with_recovery_token(
            authorizers.recent, config.node_name, lambda: agent.tokens.recovery
        )
        reload.parts.append(self._apply)
        reload.follow_servers(self._of_servers)

    def connected(self, hello: Mapping[str, object]) -> None:
        announced = self._of_servers.after(hello)
        if announced != self._of_servers:
            in_force = announced.or_stricter(self._own)
            if in_force != policy_of(self._agent.config):
                log.info("the servers have changed this agent's access policy", **in_force._asdict())
            self._of_servers = announced
            self._is_stored = False
            self._reload.follow_servers(announced)
        if missing := self._own.missing_in(self._own.after(hello)):
            problem = f"the servers lack {' and '.join(missing)}, so this agent cannot restrict what they serve"
            conditions.report(_STRICTER_PART, problem, "Give the servers these settings, or remove them here.")
        else:
            conditions.clear(_STRICTER_PART)
        if not self._is_stored and self._directory is not None:
            self._tasks.start("store the access policy", self._store(self._directory))

    def _apply(self, config: Config) -> None:
        agent = self._agent
        has_acls = config.acl_enabled
        agent.authorize = agent.envoys.authorize = self._authorize if has_acls else None
        agent.authorize_recent = self._authorize_recent if has_acls else None
        agent.local.has_acls = has_acls
        agent.token_watches.use(agent.servers if has_acls else None)
        if agent.offline is not None:
            agent.offline.use_acls(has_acls)
        agent.proxies.use_default(config.intentions_default_allow)

    async def _store(self, directory: Path) -> None:
        self._is_stored = True
        try:
            await self._writer.write(partial(write_policy, directory, self._of_servers))
        except OSError as error:
            self._is_stored = False
            problem = f"cannot store the servers' access policy in {directory}: {error.strerror}"
            conditions.report(_PART, problem, "Repair the disk, and restart the agent while the servers are up.")
        else:
            conditions.clear(_PART)
