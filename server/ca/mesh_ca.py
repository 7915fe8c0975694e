"""The mesh CA's RPC handlers, and the background task that rotates its root and renews its intermediate.

`rotation.py` computes each step of a rotation; this module calls the CA provider and writes the result to the Raft log.
Any server handles an operator's request, but only the leader performs the automatic steps. A rotation's whole state is
in the Raft log, so a new leader continues the rotation.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.name_constraints import has_constraints
from rostra.server.ca import issue, rotation
from rostra.server.ca.chain_check import CHAIN_CHARS_MAX, chain_problem, verified_cross, verified_root
from rostra.server.ca.leaves import present_ca
from rostra.server.ca.providers import BuiltIn, External, Provider, call_provider, new_provider, provider_of
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.secret_files import check_named_by_api, client_certificate_files
from rostra.server.ca.settings import (
    ADDRESS_RULE,
    OF_A_VAULT,
    is_unencrypted,
    login_files,
    provider_config,
    read_config,
    settings_of,
    vault_credential,
    with_cluster_id,
)
from rostra.server.ca.status import Alarm, alarms_of, health_of, status_of, warnings_of
from rostra.server.node import gateway_hosts
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import (
    by_node_key,
    handle,
    method_table,
    operator_read,
    operator_write,
    text_in,
)
from rostra.server.state.engine.rows import MemberRow, RootRow
from rostra.server.state.federation.site_trust import SITE_NODE
from rostra.server.state.mesh.authority import (
    HOLDERS_MAX,
    INTERMEDIATE_KEY,
    PROVIDER_TOKEN,
    REQUEST_KEY,
    Authority,
    FormerRow,
    ReportBundles,
    RotationRow,
    authority_of,
    edition_of,
    signing_key_name,
)
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, RostraError
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.ca import (
    CA_CONFIGURE,
    CA_CSR,
    CA_IMPORT,
    CA_REPORT_TRUST,
    CA_ROTATE,
    CA_STATUS,
    CaChange,
    CaChanged,
    CaHealth,
    CaStatusRequest,
    TrustReport,
)

log = get("mesh-ca")

PART = "mesh CA"
LOOK_S = 1.0
#: The retry interval after a provider has failed to supply the first root.
FIRST_ROOT_RETRY_S = 5.0
#: The retry interval after a provider has failed to renew an intermediate.
RENEWAL_AGAIN_S = 600.0
#: The retry interval for replacing a chain that is not valid now.
REPAIR_AGAIN_S = 20.0
ALARM_AGAIN_S = 3600.0
_HOSTS_SHOWN_MAX = 8
_ROOT_HAS_CHANGED = "the provider's root has changed: if that is intended, run `rostra connect ca rotate`"


class _Outcome(NamedTuple):
    """The result of a configuration change or a rotation step."""

    is_rotating: bool = False
    warnings: tuple[str, ...] = ()

    def response(self) -> CaChanged:
        return CaChanged(is_rotating=self.is_rotating, warnings=self.warnings)


class MeshCa:
    """Creates, configures and rotates the mesh CA. `bound(peer)` returns the member that a connection has authenticated
    as.

    `first_config` is the first root's configuration in JSON, or "" for the default. `trust_domain` is the first root's
    trust domain, or "" to derive it from the cluster ID. If `token_dirs` is not empty, credentials for Vault are read
    only from those directories.
    """

    def __init__(
        self,
        node: ServerNode,
        keys: SealKeys,
        bound: Callable[[Peer], MemberRow],
        first_config: str,
        trust_domain: str,
        token_dirs: Sequence[str],
    ) -> None:
        self._node = node
        self._keys = keys
        self._bound = bound
        self.first_config = first_config
        self._may_create_root = False
        self._trust_domain = trust_domain
        self._token_dirs = token_dirs
        self._alarms = RateLimited(log, ALARM_AGAIN_S)
        self._renewal_at = 0.0
        self._repair_at = 0.0
        self._verified: tuple[RootRow, str] | None = None  # the last root and key that passed a trial handshake
        self._have_reported: set[str] = set()  # nodes whose reports are being rate limited
        self._changing = asyncio.Lock()  # serializes changes, because generating keys is expensive
        self._walking = asyncio.Lock()  # only one status request at a time scans all nodes
        self.table = method_table(
            handle(CA_STATUS, self.status, operator_read),
            handle(CA_CONFIGURE, self.configure, operator_write),
            handle(CA_ROTATE, self.rotate, operator_write),
            handle(CA_CSR, self.request, operator_write),
            handle(CA_IMPORT, self.import_chain, operator_write),
            handle(CA_REPORT_TRUST, self.report_trust, by_node_key),
        )

    # -- by itself ----------------------------------------------------------------------------------------------------

    @property
    def has_tried_first_root(self) -> bool:
        """True once the first root exists, or the configured provider has failed to create it."""
        return bool(self._node.tables.roots.rows or self._renewal_at)

    def first_trust_domain(self) -> str:
        return self._trust_domain or f"{self._node.cluster_id}.consul"

    async def found(self) -> None:
        """Create the first root, unless one exists. Raises RostraError."""
        async with self._changing:  # the leader's duties and `keep` may both get here
            if not self._node.tables.roots.rows:
                await self._make_first_root(self.first_trust_domain())

    async def _make_first_root(self, trust_domain: str) -> None:
        ca = authority_of(self._node.tables)
        config, supplied = read_config(json.loads(self.first_config)) if self.first_config else (ca.config, {})
        if self._trust_domain:
            config = with_cluster_id(config, trust_domain.removesuffix(".consul"))
        provider = await call_provider(
            new_provider, config, supplied, trust_domain, self._node.wall_ms(), self._token_dirs
        )
        root, key_pem = await call_provider(self._intermediate, provider, config, trust_domain, "")
        first = rotation.with_root(ca, root, await self._sealed(root, provider, key_pem))
        await self._write("created the mesh CA's first root", replace(first, config=config))
        _logged(warnings_of(config, root))

    async def _create_configured_root(self) -> None:
        node = self._node
        await node.barrier("default")  # a previous leader may have created it
        if node.tables.roots.rows or node.clock() < self._renewal_at:
            return
        try:
            await self.found()
        except BadRequest as error:
            self._renewal_at = node.clock() + FIRST_ROOT_RETRY_S
            why = error.message
            self._alarms.err("the mesh has no CA: connect.ca_config does not work; retrying", key=why, error=why)

    def allow_first_root(self) -> None:
        """Let `keep` create a configured first root. Mesh traffic can flow from then on."""
        self._may_create_root = True

    async def keep(self) -> None:
        """Maintain the mesh CA until cancelled.

        Every server fetches the keys that decrypt the CA's secrets, verifies the chain and reports its problems. The
        leader also creates a configured first root, advances rotations, renews the intermediate and replaces a chain
        that is not valid.
        """
        while True:
            await next_tick(LOOK_S)
            try:
                if self._node.tables.roots.rows:
                    await self._maintain(authority_of(self._node.tables))
                elif self.first_config and self._node.is_leader and self._may_create_root:
                    await self._create_configured_root()
            except RostraError as error:
                self._alarms.warn("cannot advance the CA's rotation or renewal; retrying", error=error.message)

    async def _maintain(self, ca: Authority) -> None:
        alarms = await self._find_alarms(ca)
        if not alarms:
            conditions.clear(PART)
        elif self._node.leader_id is not None:  # otherwise the state may be outdated
            conditions.report(PART, alarms[0].problem, alarms[0].remedy, is_critical=alarms[0].status == "critical")
        clock = self._node.trusted_clock.read()
        now_ms = clock.now_ms
        if not self._node.is_leader or not clock.is_steady:
            return
        for life in rotation.lives(ca.active):
            if (status := life.status(now_ms)) != "passing":
                tell = self._alarms.err if status == "critical" else self._alarms.warn
                ends = show_time(life.ends_ms / 1000)
                verb = "expires soon" if now_ms < life.ends_ms else "has expired"
                tell(f"the mesh CA's {life.what} {verb}", key=status, ends=ends, see="rostra connect ca status")
        has_key = await self._has_key(ca)
        if len(ca.roots) > 1 and (step := await self._with_nodes(rotation.next_step, ca, now_ms, has_key, clock)):
            await self._write(*step)
        elif not rotation.is_valid(ca.active, now_ms):
            if self._node.clock() >= self._repair_at:
                self._repair_at = self._node.clock() + REPAIR_AGAIN_S
                await self._repair(ca, now_ms)
        elif rotation.needs_intermediate(ca, now_ms) and self._node.clock() >= self._renewal_at:
            self._renewal_at = self._node.clock() + RENEWAL_AGAIN_S
            if settings_of(ca.config).provider != "external":
                await self._adopt(ca, ca.config, await self._provider(ca), may_rotate=False)

    async def _find_alarms(self, ca: Authority) -> list[Alarm]:
        opened = await self._keys.opened(ca.secrets.items())
        clock = self._node.trusted_clock.read()
        key_pem = opened.get(signing_key_name(ca.active))
        # OpenSSL checks the dates by the host's clock, without tolerance. Dates have alarms of their own.
        is_current = all(life.begins_ms <= clock.now_ms < life.ends_ms for life in rotation.lives(ca.active))
        problem = ""
        if key_pem and is_current and not clock.ahead_s and self._verified != (ca.active, key_pem):
            problem = await asyncio.to_thread(chain_problem, ca.active, key_pem, clock.now_ms)
            self._verified = None if problem else (ca.active, key_pem)
        alarms = alarms_of(ca, opened, problem, clock.now_ms)
        if has_constraints((*ca.active.intermediates_pem, ca.active.cert_pem)):
            forbidden = await self._node.read(lambda tables: gateway_hosts.forbidden_hosts(tables, ca.active))
            alarms += [Alarm("warning", one, gateway_hosts.REMEDY) for one in forbidden.values()][:_HOSTS_SHOWN_MAX]
        return alarms

    async def _repair(self, ca: Authority, now_ms: int) -> None:
        """Replace the parts of the active chain that are not valid now, unless that needs an operator.

        The clock may be wrong instead of the chain. So the replacements expire no earlier than the originals.
        """
        root_life, *intermediates = rotation.lives(ca.active)
        provider = await self._provider(ca)
        root_pem = ca.active.cert_pem
        if isinstance(provider, BuiltIn) and issue.is_made_here(ca.active) and issue.should_backdate(root_pem, now_ms):
            root_pem = await call_provider(issue.backdate_root, root_pem, provider.key_pem, now_ms)
            provider = replace(provider, root_pem=root_pem)
        elif isinstance(provider, External) or not root_life.is_valid(now_ms):
            return
        until_ms = intermediates[0].ends_ms if intermediates and isinstance(provider, BuiltIn) else 0
        trust_domain = ca.active.trust_domain
        root, key_pem = await call_provider(self._intermediate, provider, ca.config, trust_domain, "", until_ms)
        if root.cert_pem != root_pem:
            raise Conflict(_ROOT_HAS_CHANGED)
        repaired = rotation.repair(ca, root, await self._sealed(root, provider, key_pem), now_ms)
        await self._write("replaced the mesh CA's certificates that were not valid", repaired)
        conditions.clear(PART)

    async def report_trust(self, peer: Peer, args: TrustReport, caller: Caller | None) -> Done:
        """Handle a node's report of which mesh CA roots it trusts.

        The report is written to the Raft log only during a rotation, and only if it differs from the node's stored
        report.
        """
        if type(args["edition"]) is not int or len(args["holders"]) > HOLDERS_MAX:
            raise BadRequest(f"a report has an edition, and at most {HOLDERS_MAX} holders")
        ca = await present_ca(self._node)
        name = self._node.name if peer.local else self._bound(peer).name
        report = ReportBundles(name, args["edition"], tuple(args["holders"]))
        for holder, trusts, shows, _ in report.row().holders:
            if len(holder) > 128 or len(trusts) > rotation.ROOTS_MAX or max(map(len, (shows, *trusts))) > 64:
                raise BadRequest("a holder has too many roots, or too long a name")
        is_wanted = len(ca.roots) > 1 and report.edition == edition_of(ca.roots)
        if is_wanted and self._node.tables.bundles.get(name) != report.row():
            if name in self._have_reported:
                raise Conflict("at most one report per second; try again")
            self._have_reported.add(name)
            asyncio.get_running_loop().call_later(LOOK_S / 2, self._have_reported.discard, name)
            await self._node.own_write(report)
        return ()

    # -- for operators ------------------------------------------------------------------------------------------------

    async def status(self, peer: Peer, args: CaStatusRequest, caller: Caller | None) -> CaHealth:
        ca = await present_ca(self._node)
        alarms = await self._find_alarms(ca)
        if args.get("only_health"):
            return health_of(alarms)
        async with self._walking:
            return await self._with_nodes(status_of, ca, alarms)

    async def configure(self, peer: Peer, args: CaChange, caller: Caller | None) -> CaChanged:
        config, supplied = read_config(args["config"])
        forced = self._forced(args)
        async with self._changing:
            ca = await present_ca(self._node)
            await self._check_vault(ca.config, config, supplied, caller)
            config = with_cluster_id(config, ca.config.get("Config", {}).get("cluster_id", ""))
            if ca.rotation.next_id and config == ca.rotation.config and not supplied:
                return _Outcome(True).response()
            rotation.refuse_during_rotation(ca)
            if "Provider" not in config and (present := settings_of(ca.config).provider) != "consul":
                raise BadRequest(f'Provider is missing: the whole configuration is replaced, and it is "{present}" now')
            if not supplied and _keeps_root(ca.config, config):
                await self._write("CA configuration changed", rotation.configure(ca, config, self._node.wall_ms()))
                return _Outcome().response()
            return (await self._adopt(ca, config, await self._new_provider(ca, config, supplied), forced)).response()

    async def _check_vault(
        self, present: dict[str, object], config: dict[str, object], supplied: dict[str, str], caller: Caller | None
    ) -> None:
        """Refuse Vault settings that are unsafe to accept through the API. Raises BadRequest or Denied.

        A new remote Vault address must use TLS. Naming a file on the servers as a credential requires acl:write, and
        `secret_files.py` restricts which files may be named.
        """
        fields = provider_config(config)
        files = login_files(config, supplied)
        if is_unencrypted(config) and fields["Address"] != provider_config(present).get("Address"):
            raise BadRequest(ADDRESS_RULE)
        if not _is_same_vault(present, config):
            files |= client_certificate_files(fields)
        if files and not self._node.can(caller).acl_write():
            raise Denied(
                f"Permission denied: {next(iter(files))} also needs acl:write, because it makes the servers use one of"
                " their files as a credential. Give a Token, or the credentials in Params, instead"
            )
        if files and not self._token_dirs:
            await call_provider(check_named_by_api, files, fields["Address"])

    async def rotate(self, peer: Peer, args: CaChange, caller: Caller | None) -> CaChanged:
        """Perform the root rotation step that an operator requests: begin, pause, resume, rollback or finish.

        If the provider's root is unchanged, "begin" only renews the intermediate.
        """
        step = text_in(args, "step", 16)
        forced = self._forced(args)
        async with self._changing:
            ca = await present_ca(self._node)
            if step == "begin":
                rotation.refuse_during_rotation(ca)
                provider = await self._new_provider(ca, ca.config, {})
                return (await self._adopt(ca, ca.config, provider, forced)).response()
            if step in ("pause", "resume"):
                await self._write(f"rotation {step}d", rotation.hold(ca, step == "pause", forced))
            elif step == "rollback":
                await self._write("rotation rolled back", rotation.roll_back(ca, self._node.wall_ms()))
            elif step == "finish":
                await self._write(
                    "previous roots are no longer trusted", await self._with_nodes(rotation.finish, ca, forced)
                )
            else:
                raise BadRequest("the rotation step must be begin, pause, resume, rollback or finish")
        return _Outcome().response()

    async def request(self, peer: Peer, args: NoArguments, caller: Caller | None) -> str:
        async with self._changing:
            ca = await present_ca(self._node)
            key_pem = (await self._keys.opened(ca.secrets.items())).get(REQUEST_KEY)
            if key_pem is None:
                key_pem = await call_provider(issue.create_key, *settings_of(ca.config).key)
                secrets = ca.secrets | {REQUEST_KEY: (await self._keys.sealer())(REQUEST_KEY, key_pem)}
                await self._write("created a key for an external root to sign", replace(ca, secrets=secrets))
            return await call_provider(issue.intermediate_request, key_pem, ca.active.trust_domain)

    async def import_chain(self, peer: Peer, args: CaChange, caller: Caller | None) -> CaChanged:
        provider = External(text_in(args, "chain_pem", CHAIN_CHARS_MAX))
        forced = self._forced(args)
        async with self._changing:
            ca = await present_ca(self._node)
            key_pem = (await self._keys.opened(ca.secrets.items())).get(REQUEST_KEY)
            if key_pem is None:
                raise Conflict("no certificate request is pending: create one with `rostra connect ca csr`")
            ca = rotation.without_request(ca)
            kept = {name: value for name, value in ca.config.get("Config", {}).items() if name not in OF_A_VAULT}
            config: dict[str, object] = {"Config": kept, "Provider": "external"}
            return (await self._adopt(ca, config, provider, forced, key_pem)).response()

    async def start_over(self, trust_domain: str, supplied: dict[str, str], previous: RootRow, until_ms: int) -> None:
        """Replace all roots at once with a supplied one, which may have another trust domain.

        `previous` is another cluster's root, which is trusted until `until_ms`.
        """
        async with self._changing:
            ca = await present_ca(self._node)
            config = with_cluster_id(ca.config, trust_domain.removesuffix(".consul"))
            provider = await call_provider(new_provider, config, supplied, trust_domain, self._node.wall_ms(), ())
            root, key_pem = await call_provider(self._intermediate, provider, config, trust_domain, "")
            secrets = await self._sealed(root, provider, key_pem)
            new = rotation.with_root(Authority(config=config, index=ca.index), root, secrets)
            formers = {previous.id: FormerRow(previous.id, config, "", self._node.wall_ms(), until_ms)}
            new = replace(rotation.with_root(new, previous, {}), formers=formers)
            await self._write("replaced the mesh CA with a shared root", new)

    async def adopt_vault(self, trust_domain: str, theirs: object, roots_pem: str, caller: Caller) -> None:
        """Replace all roots at once with Vault's, which must be in `roots_pem`, and adopt another trust domain.

        `theirs` is another cluster's CA configuration. It applies unless this cluster already uses Vault.
        """
        async with self._changing:
            ca = await present_ca(self._node)
            rotation.refuse_during_rotation(ca)
            if settings_of(ca.config).provider == "vault":
                config = ca.config
                provider = await self._provider(ca)
            else:
                config, supplied = read_config(theirs)
                await self._check_vault(ca.config, config, supplied, caller)
                provider = provider_of(
                    config, "", {PROVIDER_TOKEN: vault_credential(config, supplied)}, self._token_dirs
                )
            config = with_cluster_id(config, trust_domain.removesuffix(".consul"))
            root, key_pem = await call_provider(self._intermediate, provider, config, trust_domain, "")
            if root.cert_pem.strip() not in roots_pem:
                raise BadRequest("the chain in RootPKIPath ends at another root")
            secrets = await self._sealed(root, provider, key_pem)
            new = rotation.with_root(Authority(config=config, index=ca.index), root, secrets)
            await self._write("replaced the mesh CA with a shared root", new)

    async def rotate_away_from(self, root_id: str) -> None:
        """Begin a rotation if that root is active, unless one is under way or an operator must supply the next root."""
        async with self._changing:
            ca = await present_ca(self._node) if root_id in self._node.tables.roots.rows else None
            if ca and ca.active.id == root_id and not ca.rotation.next_id and issue.is_made_here(ca.active):
                await self._adopt(ca, ca.config, await self._new_provider(ca, ca.config, {}))

    # -- how a root comes ---------------------------------------------------------------------------------------------

    async def _adopt(
        self,
        ca: Authority,
        config: dict[str, object],
        provider: Provider,
        forced: tuple[str, ...] = (),
        key_pem: str = "",
        *,
        may_rotate: bool = True,
    ) -> _Outcome:
        """Get a new intermediate certificate from the provider, and start using it or rotating to it.

        An intermediate that chains to the active root is used at once. An intermediate that chains to a different root
        begins a rotation to that root. If `may_rotate` is false, Conflict is raised instead of beginning the rotation.
        """
        root, key_pem = await call_provider(self._intermediate, provider, config, ca.active.trust_domain, key_pem)
        if may_rotate:  # a renewal must go on, so it only raises an alarm
            await self._node.read(lambda tables: gateway_hosts.check_root(tables, root, ca.active))
        now_ms = self._node.wall_ms()
        warnings = warnings_of(config, root)
        if root.id == ca.active.id:
            renewed = rotation.with_root(ca, root, await self._sealed(root, provider, key_pem))
            await self._write("intermediate renewed", rotation.configure(renewed, config, now_ms))
            return _Outcome(False, _logged(warnings))
        if not may_rotate:
            raise Conflict(_ROOT_HAS_CHANGED)
        uncrossed: tuple[str, ...] = ()
        try:
            signed = await call_provider((await self._provider(ca)).cross_sign, root.cert_pem, ca.active)
            cross_pem = await call_provider(verified_cross, signed, root, key_pem, ca.active, now_ms)
        except BadRequest as error:
            cross_pem = ""
            log.warn("the active root cannot cross-sign the new one", why=error.message)
            uncrossed = (
                f"the new root is not cross-signed by the active one ({error.message}). The rotation waits for"
                " native applications and third-party proxies until their nodes are named with -force",
            )
        planned = RotationRow(root.id, config, cross_pem, forced=forced)
        secrets = await self._sealed(root, provider, key_pem)
        await self._write("distributing a new root", await self._with_nodes(rotation.begin, ca, root, secrets, planned))
        return _Outcome(True, _logged(warnings) + uncrossed)

    def _intermediate(
        self, provider: Provider, config: dict[str, object], trust_domain: str, key_pem: str, until_ms: int = 0
    ) -> tuple[RootRow, str]:
        """Return the provider's root with a new, tested intermediate, and the intermediate's private key. Blocks.

        The intermediate lasts at least until `until_ms`. A supplied CA that may sign only leaves gets none, and its own
        key is returned. Raises Conflict if this server's clock is wrong.
        """
        settings = settings_of(config)
        clock = self._node.trusted_clock.read()
        if clock.ahead_s:
            raise Conflict(
                f"the clock of server {self._node.name} differs from the other servers, so it does not change the CA:"
                " set its clock, or send the request to another server"
            )
        now_ms = clock.now_ms
        if isinstance(provider, BuiltIn) and not issue.may_sign_intermediates(provider.root_pem):
            chain_pem = provider.root_pem
            key_pem = provider.key_pem
        else:
            key_pem = key_pem or issue.create_key(*settings.key)
            ttl_s = max(settings.intermediate_ttl_s, until_ms // 1000 - now_ms // 1000)
            chain_pem = provider.sign(issue.intermediate_request(key_pem, trust_domain), now_ms, ttl_s)
        is_complete = isinstance(provider, BuiltIn)
        root = verified_root(chain_pem, key_pem, trust_domain, now_ms, settings.leaf_ttl_s, is_complete=is_complete)
        return root, key_pem

    async def _new_provider(self, ca: Authority, config: dict[str, object], supplied: dict[str, str]) -> Provider:
        if "PrivateKey" in supplied:
            if await call_provider(issue.is_key_of, supplied["PrivateKey"], ca.active.cert_pem):
                supplied = {"RootCert": ca.active.cert_pem} | supplied
        elif settings_of(ca.config).provider == settings_of(config).provider == "consul" and not issue.is_made_here(
            ca.active
        ):
            raise Conflict(
                "you supplied the active root: supply the next one with set-config, as PrivateKey and RootCert"
            )
        if _is_same_vault(ca.config, config) and (credential := (await self._of_active(ca)).get(PROVIDER_TOKEN)):
            supplied = {"Params" if "AuthMethod" in provider_config(config) else "Token": credential} | supplied
        now_ms = self._node.wall_ms()
        return await call_provider(new_provider, config, supplied, ca.active.trust_domain, now_ms, self._token_dirs)

    async def _provider(self, ca: Authority) -> Provider:
        return provider_of(ca.config, ca.active.cert_pem, await self._of_active(ca), self._token_dirs)

    async def _of_active(self, ca: Authority) -> dict[str, str]:
        """Return the active root's decrypted secrets, such as its signing key, indexed by the kind of secret."""
        opened = await self._keys.opened(pair for pair in ca.secrets.items() if pair[0].endswith(ca.active.id))
        return {name.removesuffix(ca.active.id): secret for name, secret in opened.items()}

    async def _has_key(self, ca: Authority) -> bool:
        return signing_key_name(ca.active).removesuffix(ca.active.id) in await self._of_active(ca)

    async def _sealed(self, root: RootRow, provider: Provider, key_pem: str) -> dict[str, str]:
        seal = await self._keys.sealer()
        secrets = provider.secrets() | {INTERMEDIATE_KEY: key_pem}
        return {kind + root.id: seal(kind + root.id, secret) for kind, secret in secrets.items()}

    async def _with_nodes[T](self, work: Callable[..., T], ca: Authority, *args: object) -> T:
        """Call `work(ca, nodes, *args)` in a thread, where `nodes` is a copy of the members and their trust reports.

        Scanning all nodes on the event loop would block it.
        """
        return await asyncio.to_thread(work, ca, rotation.nodes_of(self._node.tables), *args)

    def _forced(self, args: CaChange) -> tuple[str, ...]:
        for name in args["force"]:
            if str(name).startswith(SITE_NODE):
                if name.removeprefix(SITE_NODE) not in self._node.tables.links.rows:
                    raise BadRequest(f"force: there is no link for {name[:64]!r}; `rostra connect ca status` has names")
            elif name not in self._node.tables.members.rows:
                raise BadRequest(f"force: there is no node {str(name)[:64]!r}; `rostra members` lists them")
        return tuple(sorted(set(args["force"])))

    async def _write(self, why: str, ca: Authority) -> None:
        present = self._node.tables.roots.get(ca.active.id)
        if present is not None and not present.active and not await self._has_key(ca):
            raise Conflict(f"root {ca.active.id[:11]} cannot sign: no reachable server can unseal its key")
        await self._node.own_write(ca.command(why))
        log.info(why, root=ca.rotation.next_id or ca.active.id)


def _logged(warnings: list[str]) -> tuple[str, ...]:
    for warning in warnings:
        log.warn("check the CA's configuration", warning=warning)
    return tuple(warnings)


def _keeps_root(config: dict[str, object], other: dict[str, object]) -> bool:
    """Return whether the CA configuration can change from `config` to `other` without a new certificate from a
    provider.
    """
    old = settings_of(config)
    new = settings_of(other)
    has_same_key = old.key == new.key or new.provider == "external"
    return old.provider == new.provider and has_same_key and _is_same_vault(config, other)


def _is_same_vault(config: dict[str, object], other: dict[str, object]) -> bool:
    return all(provider_config(config).get(name) == provider_config(other).get(name) for name in OF_A_VAULT)
