"""The feature levels at which the effect of a Raft log entry changed.

An entry is applied under the feature level of its time. Otherwise a server that replays its journal would differ from
one that loads a snapshot. A migration at load cannot replace these rules: a server cannot apply its uncommitted entries
alone, and a lagging follower gets old entries from the leader. So they stay for as long as such data can be opened.

Each constant is one rule, and its value is the first level at which its comment holds. Compare it as
`tables.level >= replay_rules.NAME`, without importing the name, because tests change the rules one at a time.
The fields that a row has at each level are marked with `Since` instead.
"""

#: A change of an instance raises the index of the list of all services.
SERVICE_LIST_INDEX = 3
#: The health guard records failed instances.
GUARD_LOSSES = 3
#: Deduplication remembers twice as many clients.
MORE_CLIENTS = 3
#: The start of a lock's hold is recorded.
LOCK_HOLD_START = 3
#: The end of a lock's hold is recorded.
LOCK_HOLD_END = 3

#: Checks of type `session` follow their sessions.
SESSION_CHECKS = 4

#: A change of a mesh gateway raises the index of the list of mesh gateways.
MESH_GATEWAY_INDEX = 5
#: A change of a proxy or terminating gateway raises the index of the instances behind mesh gateways.
MESH_INSTANCE_INDEX = 5
#: A routing entry raises the index of exports if the site has a mesh gateway, even without a link.
EXPORTS_INDEX = 5
#: A site with a mesh CA may be new. Below this level there were no links, so such a site is independent.
NEW_SITES_MAY_FOLLOW = 5

#: A row says whether a site is independent. The raise to this level writes it.
RECORDED_INDEPENDENCE = 6
#: A write or restore that gives a new cluster its first own data makes it independent.
INDEPENDENCE_BY_DATA = 6
#: The raise to this level gives a secondary its first lineage.
FIRST_LINEAGE = 6
#: The removal of a link is recorded.
ENDED_LINKS = 6
#: A primary that steps down accepts the position of a successor below this level, which has no lineage.
SUCCESSOR_POSITION = 6
#: A change of the primary updates the lineage.
PROMOTION_LINEAGE = 6
#: Peers' intentions keep the `JWT` of an entry whose last other source is deleted.
PEERS_KEEP_JWT = 6
#: A restore at a secondary keeps what the primary owns.
RESTORE_KEEPS_REPLICATED = 6
#: The stored result of a refused write has a reason.
ERROR_REASONS = 6

#: The rules of a policy may be as large as a KV value.
LARGE_POLICIES = 7
#: A key's version records how many keys its write changed.
KEY_WRITE_EXTENT = 7
#: The version of an entry, intention or policy records how many objects its write changed.
OBJECT_WRITE_EXTENT = 7
#: A restore keeps the prefixes that have history.
RESTORE_KEEPS_HISTORY_PREFIXES = 7

#: A change of an instance raises the indexes of the lists that have its name or its checks.
INSTANCE_SIGNALS = 8
#: A lineage has a term for the current epoch, even without a change.
LINEAGE_TERMS = 8
#: A member that returns is no longer absent, and gets its tokens back.
MEMBER_RETURNS = 8
#: An entry that sets a protocol raises the index of gateways whose routes use the service.
ROUTE_PROTOCOL_INDEX = 8
#: A route may wait for its service's protocol, if all secondaries have this level too.
WAITING_ROUTES = 8

#: An import from Consul raises the minimum index of KV queries.
IMPORT_FLOOR = 9
#: A restored node loses its ID if a node of another name keeps that ID.
RESTORE_UNIQUE_IDS = 9
#: A restore keeps the catalog rows that agents own, and settles generated tokens.
RESTORE_KEEPS_AGENT_ROWS = 9

#: The health guard's losses have tags.
GUARD_TAGS = 11
#: A closed lock has a row.
CLOSED_LOCKS = 11
#: The removal of a member with a raised `session_failure_timeout` ends its sessions first.
REMOVAL_ENDS_SESSIONS = 11
#: A restore keeps the sessions of failed nodes.
RESTORE_KEEPS_FAILED_SESSIONS = 11
#: A restore closes the locks that change their holder. Below this level it only starts their timers.
RESTORE_CLOSES_LOCKS = 11

#: The health guard is off without stored settings.
GUARD_OFF_BY_DEFAULT = 12
#: The deletion of an auth method leaves none of its tokens, or is refused.
WHOLE_METHOD_DELETION = 12
#: A token's block has the hash of its secret.
BLOCK_HASH = 12
#: A closed lock names its semaphore, and has a longer time.
CLOSED_SLOTS = 12
#: A write of a semaphore gives a closed slot to nobody.
WRITE_SPARES_CLOSED_SLOTS = 12
#: An undo or rollback leaves a semaphore that is in use.
UNDO_SPARES_SEMAPHORES = 12
#: A session may join a semaphore's contenders while all locks are closed.
QUEUE_WHILE_CLOSED = 12
#: A restore gives a closed lock or slot to nobody.
RESTORE_SPARES_CLOSED_LOCKS = 12
