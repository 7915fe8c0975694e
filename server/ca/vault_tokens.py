"""Renews the mesh CA's Vault tokens so that they do not expire.

A token is needed only when Vault signs a new intermediate certificate, and months can pass between two uses. The leader
renews each token at half of its TTL, or sooner. It renews the active root's token, and the tokens that a rotation or a
rollback would use. With an `AuthMethod` there is nothing to renew, because servers log in for each use.
"""

from collections.abc import Sequence

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.ca.providers import call_provider
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.vault import Vault
from rostra.server.node.server_node import ServerNode
from rostra.server.state.mesh.authority import PROVIDER_TOKEN, authority_of
from rostra.wire.errors import RostraError

log = get("mesh-ca")

LOOK_S = 1.0
AFTER_FAILURE_S = 15.0
BETWEEN_S_MAX = 3600.0
_FIX = "set a new token with `rostra connect ca set-config`"


async def keep_tokens(node: ServerNode, keys: SealKeys, token_dirs: Sequence[str]) -> None:
    """Renew the mesh CA's Vault tokens whenever this server is the leader. Runs until cancelled."""
    due: dict[str, float] = {}  # by sealed token, so a replaced token is due at once
    alarms = RateLimited(log, BETWEEN_S_MAX)
    while True:
        await next_tick(LOOK_S)
        if not node.is_leader or not node.tables.roots.rows:
            continue
        ca = authority_of(node.tables)
        configs = {ca.active.id: ca.config, ca.rotation.next_id: ca.rotation.config}
        configs |= {former.id: former.config for former in ca.formers.values()}
        due = {sealed: due.get(sealed, 0.0) for name, sealed in ca.secrets.items() if name.startswith(PROVIDER_TOKEN)}
        for root_id, config in configs.items():
            sealed = ca.secrets.get(PROVIDER_TOKEN + root_id)
            if sealed is None or node.clock() < due[sealed] or config.get("Provider") != "vault":
                continue
            if "AuthMethod" in config["Config"]:
                continue
            due[sealed] = node.clock() + AFTER_FAILURE_S
            try:
                for token in (await keys.opened([(PROVIDER_TOKEN + root_id, sealed)])).values():
                    left_s, is_renewed = await call_provider(Vault(config["Config"], token, token_dirs).renew)
                    due[sealed] = node.clock() + min(left_s / 2, BETWEEN_S_MAX)
                    if not is_renewed:
                        alarms.warn("the Vault token cannot be extended and will expire", ends_in_s=left_s, then=_FIX)
            except RostraError as error:
                alarms.warn("cannot renew the Vault token; retrying", error=error.message, if_it_has_ended=_FIX)
