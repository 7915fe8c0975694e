"""Status of the HTTP fast path, and the reason if it is off, for the log and `rostra doctor`.

The fast path answers repeated reads and simple key writes without parsing them, so it cannot apply settings that
examine each request.
"""

from rostra.agent.settings.table import Config
from rostra.runtime.observability.log import get

log = get("http")


class FastPath:
    """The fast path's status, set by the HTTP server. `/v1/agent/version` shows it to local clients."""

    def __init__(self) -> None:
        #: The settings that turn it off.
        self.disabled_by: tuple[str, ...] = ()

    def follow(self, config: Config) -> None:
        """Record which settings turn the fast path off, and log a change."""
        is_limited = config.request_limits == "enforcing" and max(config.read_rate, config.write_rate) > 0
        settings = {
            "limits.request_limits": is_limited,
            "limits.rpc_rate": config.rpc_rate > 0,
            "http_config.block_endpoints (writes only)": config.http_block_endpoints,
            "http_config.allow_write_http_from (writes only)": config.allow_write_http_from,
        }
        before, self.disabled_by = self.disabled_by, tuple(name for name, is_set in settings.items() if is_set)
        if self.disabled_by and self.disabled_by != before:
            log.info("HTTP fast path is off because of settings", settings=", ".join(self.disabled_by))
        elif before and not self.disabled_by:
            log.info("HTTP fast path is on again")
