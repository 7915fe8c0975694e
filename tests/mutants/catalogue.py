"""The mutants: for each hazard of docs/internals/raft.md, the rule against it switched off, and the tests that must notice.

A mutant is a replacement of exact text in one file of the product; each text must be there exactly once. Where a rule
moves, its mutant moves with it. `tests` are pytest node ids. If a mutant has a `seed`, the simulator must notice it
with that seed as well, which tests the simulator. `search.py` finds such a seed.
"""

# ruff: noqa: E501 (exact texts of other files)

import ast
from dataclasses import dataclass
from pathlib import Path

UNIT = "tests/unit/server/raft"


@dataclass(frozen=True, slots=True)
class Mutant:
    """`what` is switched off by replacing, in `file`, each first text of `changes` by the second."""

    id: str
    what: str
    file: str
    changes: tuple[tuple[str, str], ...]
    tests: tuple[str, ...]
    hangs: bool = False  # its tests notice it only by a timeout
    seed: int | None = None
    scenario: str = "cluster"  # of the simulator: see seeds.py

    @property
    def hazard(self) -> str:
        return self.id.partition(".")[0]

    @property
    def is_of_pysyncobj(self) -> bool:
        """Whether the hazard is one of the library's, which are numbered from H1."""
        return self.hazard.removeprefix("H").isdigit()

    def mutated(self, source: str) -> str:
        for old, new in self.changes:
            source = source.replace(old, new)
        return source

    def problem(self, root: Path) -> str:
        """Why this mutant does not fit the tree, or ""."""
        source = (root / self.file).read_text(encoding="utf-8")
        for old, _ in self.changes:
            if (count := source.count(old)) != 1:
                return f"{self.id}: in {self.file} there is {count} times: {old!r}"
        try:
            ast.parse(self.mutated(source))
        except SyntaxError as e:
            return f"{self.id}: {self.file} does not parse with it: {e}"
        return "" if self.tests or self.seed is not None else f"{self.id}: nothing is there to catch it"


def _mutant(
    id: str, what: str, file: str, *changes: tuple[str, str], by: str, hangs: bool = False, seed: int | None = None
) -> Mutant:
    """`by`: lines "test_file test_name", the file without its beginning where it is a unit test of server/raft."""
    tests = []
    for line in by.split("\n"):
        if line.strip():
            file_name, _, test = line.strip().partition(" ")
            path = file_name if file_name.startswith("tests/") else f"{UNIT}/{file_name}"
            tests.append(f"{path}::{test.strip()}" if test else path)
    return Mutant(id, what, file, changes, tuple(tests), hangs, seed)


def _link_mutant(id: str, what: str, file: str, *changes: tuple[str, str], seed: int) -> Mutant:
    """Return a mutant that the simulator's scenario with several sites must notice."""
    return Mutant(id, what, file, changes, (), seed=seed, scenario="links")


def _procedure_mutant(id: str, what: str, file: str, *changes: tuple[str, str], seed: int) -> Mutant:
    """Return a mutant that the simulator's scenario with operators' procedures must notice."""
    return Mutant(id, what, file, changes, (), seed=seed, scenario="procedures")


FILTER = "server/raft/message_filter.py"
ADAPTER = "server/raft/pysyncobj_adapter.py"
LOG = "server/raft/log.py"
REPLICATION = "server/raft/replication.py"
ELECTIONS = "server/raft/elections.py"
TRANSPORT = "server/raft/transport.py"
MESSAGES = "server/raft/messages.py"
JOURNAL = "server/raft/persistence/journal.py"
SNAPSHOTS = "server/raft/persistence/snapshots.py"
SNAPSHOTTING = "server/raft/snapshotting.py"
DISK = "server/raft/persistence/disk.py"
MEMBERS = "server/raft/configuration.py"
MEMBERSHIP = "server/raft/active_configuration.py"
PROPOSALS = "server/raft/proposals.py"
APPLYING = "server/raft/applying.py"
READS = "server/raft/read_index.py"
CHANGES = "server/raft/configuration_change.py"
TRANSFER = "server/raft/leadership_transfer.py"
AMNESIA = "server/raft/amnesia.py"
STALLS = "server/raft/stalls.py"
STORAGE = "server/raft/persistence/storage.py"
JOURNAL_FORMAT = "server/raft/persistence/journal_format.py"
JOURNAL_REPLAY = "server/raft/persistence/journal_replay.py"
JOURNAL_WRITER = "server/raft/persistence/journal.py"
DRIVER = "server/raft/driver.py"
PEER_EVENTS = "server/raft/peer_events.py"

MUTANTS: tuple[Mutant, ...] = (
    _mutant(
        "H1.1",
        "an append without a place in the log may commit what is here",
        FILTER,
        (
            'message = {**message, "commit_index": min(message["commit_index"], syncobj.commit_index())}',
            "pass",
        ),
        by="test_message_filter.py test_h1_append_without_log_position_commits_nothing",
    ),
    _mutant(
        "H2.1",
        "appends reach the core as they are: it truncates after prevLogIdx",
        FILTER,
        ("message = self._only_conflicts(message)", "pass"),
        by="""test_message_filter.py test_h2_a_late_heartbeat_truncates_nothing
        test_message_filter.py test_h2_entries_sent_twice_in_other_batches_truncate_nothing""",
        seed=8,
    ),
    _mutant(
        "H2.2",
        "a known prefix commits what is behind it",
        FILTER,
        ('"commit_index": min(message["commit_index"], end),', '"commit_index": message["commit_index"],'),
        by="test_message_filter.py test_h2_a_known_prefix_proves_no_more_than_itself",
    ),
    _mutant(
        "H2.3",
        "a known prefix acknowledges what is behind it",
        FILTER,
        ("self._answer_next = end + 1", "self._answer_next = None"),
        by="test_message_filter.py test_h2_a_known_prefix_proves_no_more_than_itself",
    ),
    _mutant(
        "H2.4",
        "a committed entry may be replaced",
        FILTER,
        ("if start <= self._syncobj.commit_index():", "if False:"),
        by="test_message_filter.py test_a_leader_that_contradicts_a_committed_entry_stops_the_process",
    ),
    _mutant(
        "H2.5",
        "entries that come again commit more than the leader says",
        FILTER,
        ('"commit_index": min(message["commit_index"], end),', '"commit_index": end,'),
        by="test_message_filter.py test_h2_entries_that_come_again_commit_no_more_than_the_leader_says",
        seed=3,
    ),
    _mutant(
        "H3.1",
        "a snapshot at the start throws the log's tail away",
        SNAPSHOTTING,
        ("if not len(journal) or journal.term_at(found.index) != found.term:", "if True:"),
        by="test_snapshotting.py test_h3_restart_keeps_the_entries_after_the_snapshot",
        seed=1,
    ),
    _mutant(
        "H3.2",
        "an installed snapshot throws away the entries that fit it",
        SNAPSHOTTING,
        ("if journal.term_at(snapshot.index) != snapshot.term:", "if True:"),
        by="test_snapshotting.py test_h3_entries_that_fit_the_snapshot_stay_behind_it",
    ),
    _mutant(
        "H3.3",
        "a snapshot at the start leaves a log that contradicts it",
        SNAPSHOTTING,
        ("if not len(journal) or journal.term_at(found.index) != found.term:", "if not len(journal):"),
        by="test_snapshotting.py test_h3_restart_reconciles_snapshot_and_log_after_a_crash",
    ),
    _mutant(
        "H3.4",
        "the core compacts the log for a snapshot of its own",
        ADAPTER,
        ("def _SyncObj__tryLogCompaction(self)", "def _no_compaction(self)"),
        by="test_message_filter.py test_h3_h4_h22_pysyncobj_never_compacts_the_log",
    ),
    _mutant(
        "H4.1",
        "old segments are deleted before the disk has the record that replaces them",
        JOURNAL,
        (" or self.durable_lsn < self._forget_lsn:", ":"),
        by="persistence/test_journal.py test_a_segment_stays_until_the_record_that_makes_it_superfluous_is_on_the_disk",
    ),
    _mutant(
        "H4.2",
        "dropping the log's beginning deletes segments that are still needed",
        JOURNAL,
        (" and segments[count + 1].first <= base:", ":"),
        by="""persistence/test_journal.py test_obsolete_segments_are_deleted_and_term_and_vote_survive
        persistence/test_journal.py test_power_failure_at_any_point_keeps_synced_records_and_invents_none""",
        seed=0,
    ),
    _mutant(
        "H5.1",
        "a sync of a file does not reach the disk",
        DISK,
        ("os.fdatasync(self._fd)", "pass"),
        by="persistence/test_disk.py test_h5_a_sync_reaches_the_disk",
    ),
    _mutant(
        "H5.2",
        "the name of a new file is not made durable",
        DISK,
        ("os.fsync(fd)", "pass"),
        by="persistence/test_disk.py test_h5_a_created_file_and_its_name_are_durable_in_this_order",
    ),
    _mutant(
        "H5.3",
        "what is written to the journal is not synced",
        JOURNAL_WRITER,
        (
            "            self._allocated = start + step\n        file.sync()",
            "            self._allocated = start + step",
        ),
        by="persistence/test_journal.py test_power_failure_at_any_point_keeps_synced_records_and_invents_none",
        seed=0,
    ),
    _mutant(
        "H5.4",
        "term and vote are not written down",
        JOURNAL,
        ('self._record(META_STRUCT.pack(META, term) + (votedForNodeId or "").encode())', "pass"),
        by="persistence/test_journal.py test_a_reopened_journal_has_its_entries_term_vote_and_commit_index",
        seed=3,
    ),
    _mutant(
        "H5.5",
        "a new segment begins without the vote",
        JOURNAL,
        (
            "opening_records(header, self._term, self._vote, self._commit, base)",
            "opening_records(header, self._term, None, self._commit, base)",
        ),
        by="persistence/test_journal.py test_obsolete_segments_are_deleted_and_term_and_vote_survive",
    ),
    _mutant(
        "H5.6",
        "what a killed process had written counts before it is synced",
        JOURNAL,
        ("            if found.unconfirmed:\n", "            if False:\n"),
        by="persistence/test_journal.py test_open_syncs_the_writes_of_a_killed_process",
    ),
    _mutant(
        "H6.1",
        "a torn tail stays on the disk, behind what is written next",
        JOURNAL,
        ("            if found.torn_bytes:\n", "            if False:\n"),
        by="""persistence/test_journal.py test_garbage_after_the_tail_is_wiped
        persistence/test_journal.py test_a_torn_tail_is_wiped_and_what_was_synced_stays""",
    ),
    _mutant(
        "H6.2",
        "checksums do not depend on the place",
        JOURNAL_FORMAT,
        ("return salt ^ (offset & 0xFFFFFFFF)", "return 0"),
        by="persistence/test_journal.py test_checksum_is_valid_only_at_its_offset",
    ),
    _mutant(
        "H6.3",
        "damage in the middle is taken for a torn tail",
        JOURNAL_REPLAY,
        ("if witness is not None or (header.format > 1 and frame_count < len(OPENING_RECORDS)):", "if False:"),
        by="persistence/test_journal.py test_a_flipped_bit_in_the_middle_is_refused_and_nothing_is_touched",
    ),
    _mutant(
        "H7.1",
        "no zeros are written ahead of the journal",
        JOURNAL_WRITER,
        ("            file.write(start, bytes(step))\n", "            file.truncate(start + step)\n"),
        by="persistence/test_journal.py test_nothing_is_written_on_the_loop_and_space_is_zeroed_before_it_is_used",
    ),
    _mutant(
        "H7.2",
        "a full disk is passed over, and what it did not take acknowledged",
        JOURNAL,
        (
            "            if error is None and seconds is not None:\n                done(seconds)",
            "            if True:\n                done(seconds or 0.0)",
        ),
        by="test_log.py test_a_failed_disk_stops_the_process_and_nothing_is_acknowledged",
        seed=3,
    ),
    _mutant(
        "H7.3",
        "a sync that failed is tried again",
        JOURNAL,
        (
            "                self._failed = True\n                self.on_failed(",
            "                self._is_syncing = False\n                self.on_failed(",
        ),
        by="persistence/test_journal.py test_a_failed_disk_is_reported_once_and_never_tried_again",
    ),
    _mutant(
        "H8.1",
        "what goes wrong inside is logged, and the server goes on",
        "server/raft/fail_stop.py",
        (
            "        except BadMessage:\n            raise\n        except Exception as e:\n            self.run_state.fail_with(e)",
            "        except BadMessage:\n            raise\n        except Exception:\n            pass",
        ),
        by="""test_promises.py test_h8_a_contradiction_in_the_log_stops_the_process
        test_promises.py test_h8_whatever_a_turn_of_the_log_raises_stops_the_process
        test_promises.py test_h8_exception_in_any_callback_stops_the_process""",
    ),
    _mutant(
        "H8.2",
        "what goes wrong when a link comes or goes costs that link only",
        PEER_EVENTS,
        ("    @or_stop\n    def on_link(", "    def on_link("),
        by="test_promises.py test_h8_exception_in_any_callback_stops_the_process",
    ),
    _mutant(
        "H9.1",
        "the core may load a snapshot of its own, and swallow its failure",
        ADAPTER,
        ('raise Internal("the core tried to load a snapshot of its own")', "return None"),
        by="test_message_filter.py test_h9_pysyncobj_never_loads_a_snapshot",
    ),
    _mutant(
        "H9.2",
        "a snapshot that the state refuses is acknowledged",
        SNAPSHOTTING,
        (
            "                    return\n                while not self.is_idle():",
            "                    self._answer(message, snapshot.size, done=True)\n"
            "                    return\n                while not self.is_idle():",
        ),
        by="test_snapshotting.py test_h9_a_snapshot_that_the_state_refuses_is_not_acknowledged_and_changes_nothing",
    ),
    _mutant(
        "H9.3",
        "without its snapshot a log is started from an empty state",
        SNAPSHOTTING,
        (
            "    if first > 1:\n        raise DamagedJournal(",
            "    if first < 0:\n        raise DamagedJournal(",
        ),
        by="test_snapshotting.py test_h9_a_log_whose_snapshot_is_damaged_is_not_started_from_an_empty_state",
    ),
    _mutant(
        "H9.4",
        "a snapshot from before the log's beginning stands in for a lost one",
        SNAPSHOTTING,
        ("    if found is not None and found.index >= first:", "    if found is not None:"),
        by="test_snapshotting.py test_h9_a_snapshot_from_before_the_log_does_not_stand_in_for_a_lost_one",
    ),
    _mutant(
        "H10.1",
        "an answer counts whatever its term",
        FILTER,
        (
            'if message["term"] != self._syncobj.term() or not self._syncobj.is_leader():  # H10: pysyncobj would count it',
            "if not self._syncobj.is_leader():",
        ),
        by="test_message_filter.py test_h10_response_of_an_earlier_term_is_dropped",
    ),
    _mutant(
        "H10.2",
        "an answer about a snapshot counts whatever its term",
        FILTER,
        (
            'if message["term"] != self._syncobj.term() or not self._syncobj.is_leader():  # H10\n',
            "if not self._syncobj.is_leader():\n",
        ),
        by="test_message_filter.py test_h10_an_answer_about_a_snapshot_of_an_earlier_term_counts_for_nothing",
    ),
    _mutant(
        "H10.3",
        "a piece of a snapshot may be answered for more than is committed",
        FILTER,
        (' or message["index"] > self._syncobj.commit_index():', ":"),
        by="test_message_filter.py test_h10_a_follower_cannot_have_a_snapshot_beyond_what_is_committed",
    ),
    _mutant(
        "H11.1",
        "every reset of a flight is honoured",
        REPLICATION,
        ('if message["r"] <= follower.reset_floor:', "if False:"),
        by="test_message_filter.py test_h11_one_reset_is_honoured_per_flight",
    ),
    _mutant(
        "H11.2",
        "a follower that lacks entries looks for its place one by one",
        FILTER,
        ("next_index = min(next_index, self._syncobj.commit_index() + 1)", "pass"),
        by="test_message_filter.py test_h11_a_follower_that_misses_entries_asks_for_what_follows_its_commit_index",
    ),
    _mutant(
        "H12.1",
        "a follower that waits for a snapshot is sent entries all the time",
        REPLICATION,
        (" and not follower.streaming:\n                entries", ":\n                entries"),
        by="test_message_filter.py test_h12_follower_awaiting_a_snapshot_gets_one_message_per_round",
    ),
    _mutant(
        "H12.2",
        "each answer of a follower that waits for a snapshot causes another message",
        REPLICATION,
        ("self.is_due = not follower.streaming", "self.is_due = True"),
        by="test_message_filter.py test_h12_follower_awaiting_a_snapshot_gets_one_message_per_round",
    ),
    _mutant(
        "H12.3",
        "no bound on what is on its way to a follower",
        REPLICATION,
        (" and follower.flight_bytes < WINDOW_BYTES", ""),
        by="test_message_filter.py test_a_window_bounds_what_is_on_its_way_to_a_silent_follower",
    ),
    _mutant(
        "H12.4",
        "each answer causes another message",
        REPLICATION,
        ("        if self._syncobj.next_index(follower.node) <= self._journal.last_index:\n", "        if True:\n"),
        by="test_message_filter.py test_h12_an_answer_to_a_heartbeat_causes_no_message",
    ),
    _mutant(
        "H13.1",
        "no pre-vote: a server that hears nobody raises its term",
        ELECTIONS,
        (
            "        if self.is_sticky():\n            return False\n        if self._leaves",
            "        return True\n        if self._leaves",
        ),
        by="test_message_filter.py test_an_isolated_server_asks_but_never_raises_its_term",
    ),
    _mutant(
        "H13.2",
        "votes are given although the leader was heard just now",
        ELECTIONS,
        ("        return not self.is_sticky()\n", "        return True\n"),
        by="test_message_filter.py test_leader_stickiness_refuses_votes_and_campaigns",
    ),
    _mutant(
        "H13.3",
        "pre-votes are granted although the leader was heard just now",
        ELECTIONS,
        ("            and not self.is_sticky()\n        )", "        )"),
        by="test_message_filter.py test_leader_stickiness_refuses_votes_and_campaigns",
    ),
    _mutant(
        "H13.4",
        "nobody is told of a newer term",
        FILTER,
        ('self._send(peer_id, {"type": "stale", "term": self._syncobj.term()})', "pass"),
        by="test_message_filter.py test_h13_stale_leader_is_told_the_term",
    ),
    _mutant(
        "H13.5",
        "a leader that is told of a newer term stays",
        FILTER,
        ('self._syncobj.adopt_term(message["term"])', "pass"),
        by="test_message_filter.py test_h13_a_leader_follows_a_higher_term_so_that_the_other_can_rejoin",
    ),
    _mutant(
        "H13.6",
        "a pre-vote is granted to a shorter log",
        ELECTIONS,
        ('            and (message["last_log_term"], message["last_log_index"]) >= (last[2], last[1])\n', ""),
        by="test_message_filter.py test_a_pre_vote_is_refused_to_a_shorter_log_and_a_known_term",
    ),
    _mutant(
        "H13.7",
        "a term may fall",
        FILTER,
        (
            '        if message["term"] > self._syncobj.term():\n            self._syncobj.adopt_term',
            "        if True:\n            self._syncobj.adopt_term",
        ),
        by="test_message_filter.py test_h13_terms_never_fall",
    ),
    _mutant(
        "H13.8",
        "a refused pre-vote counts as granted",
        ELECTIONS,
        ('elif message["granted"] and message["term"] == self._asked_term', 'elif message["term"] == self._asked_term'),
        by="test_message_filter.py test_refusals_and_grants_for_another_term_are_no_grants",
    ),
    _mutant(
        "H13.9",
        "a leader grants pre-votes",
        ELECTIONS,
        ("            and not self._syncobj.is_leader()\n", ""),
        by="test_message_filter.py test_a_leader_grants_nobody_a_pre_vote",
    ),
    _mutant(
        "H14.1",
        "a leader that hears nobody stays leader for 30 s",
        ADAPTER,
        ("leaderFallbackTimeout=timing.election_min_s,", ""),
        by="test_log.py test_a_leader_that_hears_nobody_steps_down",
        hangs=True,
    ),
    _mutant(
        "H15.1",
        "the answer to a caller that gave up raises in the middle of apply",
        PROPOSALS,
        (
            "            if not outcome.done():\n                try:\n                    outcome.set_result(result)",
            "            if True:\n                try:\n                    outcome.set_result(result)",
        ),
        ("except Exception as e:  # H15", "except ZeroDivisionError as e:  # H15"),
        by="test_promises.py test_h15_a_caller_that_gave_up_harms_nobody",
        hangs=True,
    ),
    _mutant(
        "H16.1",
        "an exception in apply is logged, and the entry tried again",
        DRIVER,
        (
            "        self._turn()\n",
            "        try:\n            self._turn()\n        except Exception:\n            self.turns.schedule()\n",
        ),
        by="test_log.py test_an_exception_in_apply_stops_the_process",
        hangs=True,
    ),
    _mutant(
        "H16.2",
        "entries of unknown kinds are passed over",
        APPLYING,
        (
            "            if kind != BATCH:\n                raise",
            "            if kind != BATCH:\n                return True\n                raise",
        ),
        by="test_promises.py test_h16_unknown_entry_kind_stops_the_process",
        hangs=True,
    ),
    _mutant(
        "H16.3",
        "a command that fails leaves half of its changes behind",
        "server/state/store.py",
        (
            "        except Exception as e:\n            tx.rollback()\n            self._final_effects.append(",
            "        except Exception as e:\n            self._final_effects.append(",
        ),
        by="tests/unit/server/state/test_store.py test_a_command_that_fails_leaves_nothing_behind",
    ),
    _mutant(
        "H17.1",
        "a write on its way is reported as not done when leadership is lost",
        PROPOSALS,
        ('partial(Timeout, f"{why}: the write may or may not have been done")', "NoLeader"),
        by="""test_promises.py test_h17_queued_write_is_not_done_and_appended_write_is_unknown
        test_log.py test_leader_change_makes_writes_in_flight_unknown""",
        hangs=True,
    ),
    _mutant(
        "H17.2",
        "writes that never left hang when leadership is lost",
        PROPOSALS,
        ("        fail_all((outcome for _, outcome in pending), NoLeader)\n", ""),
        by="""test_log.py test_stop_fails_all_waiters
        test_promises.py test_h17_queued_write_is_not_done_and_appended_write_is_unknown""",
        hangs=True,
    ),
    _mutant(
        "H18.1",
        "votes are counted, not voters",
        ELECTIONS,
        (" or vote in self._votes:", ":"),
        by="test_message_filter.py test_h18_a_vote_that_comes_twice_is_one_vote",
    ),
    _mutant(
        "H19.1",
        "the leader counts itself before its own disk has the entry",
        REPLICATION,
        ('if message["success"] and message["next_node_idx"] - 1 > self._journal.durable_index:', "if False:"),
        by="test_message_filter.py test_h19_an_answer_counts_when_the_leaders_own_disk_has_the_entry",
        seed=24,
    ),
    _mutant(
        "H19.2",
        "a server alone commits before its disk has the entry",
        DRIVER,
        ("        if replication.has_other_voters or journal.is_durable:\n", "        if True:\n"),
        by="test_log.py test_a_result_is_given_only_when_the_disk_has_the_entry",
    ),
    _mutant(
        "H19.3",
        "answers that wait for the leader's disk are counted without it",
        REPLICATION,
        ('while follower.held and follower.held[0]["next_node_idx"] - 1 <= durable:', "while follower.held:"),
        by="test_message_filter.py test_h19_an_answer_counts_when_the_leaders_own_disk_has_the_entry",
    ),
    _mutant(
        "H19.4",
        "who elected itself alone speaks of its term before its disk has it",
        REPLICATION,
        ("        if self._began_alone and self._journal.durable_lsn < self._begun_lsn:\n", "        if False:\n"),
        by="test_message_filter.py test_h19_sole_voter_sends_nothing_until_its_term_is_durable",
    ),
    _mutant(
        "H20.1",
        "messages that we do not speak reach the core",
        FILTER,
        (
            "            self.dropped += 1\n            return\n        handle(peer_id, message)",
            "            self._deliver(Node(peer_id), message)\n            return\n        handle(peer_id, message)",
        ),
        by="test_message_filter.py test_unsupported_messages_are_dropped",
    ),
    _mutant(
        "H20.2",
        "the core unpickles changes of the membership in the log",
        ADAPTER,
        ("dynamicMembershipChange=False", "dynamicMembershipChange=True"),
        ("def _SyncObj__parseChangeClusterRequest(self", "def _no_change(self"),
        by="test_message_filter.py test_h20_a_pickle_in_the_log_is_never_loaded",
    ),
    _mutant(
        "H20.3",
        "a message with fields of a wrong type is let through",
        MESSAGES,
        ("if type(value) is not wanted or (type(value) is int and not 0 <= value < _INT_MAX):", "if False:"),
        by="test_messages.py test_malformed_messages_are_refused",
    ),
    _mutant(
        "H20.4",
        "messages of another cluster are taken",
        MESSAGES,
        ("if parts[1] != cluster_id:", "if False:"),
        by="test_messages.py test_malformed_messages_are_refused",
    ),
    _mutant(
        "H20.5",
        "entries out of order are let through",
        MESSAGES,
        ("        _check_entries(message)", "        pass"),
        by="test_messages.py test_malformed_messages_are_refused",
    ),
    _mutant(
        "H20.6",
        "a frame of any length is waited for",
        "wire/transport/frames.py",
        ("if length > self._bytes_max:", "if False:"),
        by="tests/unit/wire/transport/test_frames.py test_oversized_length_is_refused_before_the_payload",
    ),
    _mutant(
        "H20.7",
        "an agent may open a Raft connection",
        "server/rpc/endpoint.py",
        ("if server_id is None or server_id != peer.node_id:", "if False:"),
        by="tests/cluster/test_trust.py test_client_cannot_act_as_server",
    ),
    _mutant(
        "H20.8",
        "a raft connection of who is no member is taken",
        TRANSPORT,
        (
            "        if self._closed or link is None or peer_id < self._node_id:",
            "        if link is None:\n"
            '            link = self.links[peer_id] = Link(Member(peer_id, "", 0, "", ""))\n'
            "        if self._closed:",
        ),
        by="test_log.py test_connections_from_non_members_and_lower_ids_are_refused",
    ),
    _mutant(
        "H20.9",
        "a peer's certificate is not looked at",
        "runtime/tls/contexts.py",
        (
            "    context.verify_mode = ssl.CERT_REQUIRED\n    context.verify_flags",
            "    context.verify_mode = ssl.CERT_NONE\n    context.verify_flags",
        ),
        by="""tests/unit/runtime/tls/test_contexts.py test_long_expired_certificate_is_refused
        tests/unit/runtime/tls/test_contexts.py test_a_certificate_of_another_ca_with_the_same_name_is_refused""",
    ),
    _mutant(
        "H20.10",
        "a server may show another key than the list of members names",
        "server/node/server_pool.py",
        ("if key_hash is not None and shown != key_hash:", "if False:"),
        by="tests/cluster/test_sessions.py test_a_server_with_another_key_than_expected_leaves_no_unseen_exception",
    ),
    _mutant(
        "H20.11",
        "a term from the far future is taken for the present one",
        FILTER,
        (
            'if max(message.get("term", 0), message.get("current", 0)) > self._syncobj.term() + TERMS_AHEAD_MAX:',
            "if False:",
        ),
        by="test_message_filter.py test_h20_a_term_from_the_far_future_is_not_written_down",
    ),
    _mutant(
        "H21.1",
        "a list of members counts only once it was committed and restarted with",
        FILTER,
        ("            self._membership.appended(entries)", "            pass"),
        by="tests/cluster/test_raft_cluster.py test_learner_replicates_without_voting_and_is_promoted",
        hangs=True,
        seed=1,
    ),
    _mutant(
        "H21.2",
        "a list whose entry was replaced stays in force",
        MEMBERSHIP,
        ("while self._lists[-1][0] >= first and len(self._lists) > 1:", "while False:"),
        by="test_active_configuration.py test_h21_truncation_restores_the_previous_member_list",
    ),
    _mutant(
        "H21.3",
        "after a restart the members are those of the founding",
        LOG,
        (
            "            self._membership.appended(journal.entry(i) for i in range(first, journal.last_index + 1))",
            "            assert first",
        ),
        by="tests/cluster/test_raft_cluster.py test_members_survive_the_restart_of_all",
    ),
    _mutant(
        "H21.4",
        "a removed server and a learner campaign",
        ELECTIONS,
        ("        if not self._votes_itself or self.disk_hangs:  # H21", "        if False:  # H21"),
        by="test_message_filter.py test_h21_non_voter_never_campaigns",
    ),
    _mutant(
        "H21.5",
        "learners and replicas count as voters",
        ADAPTER,
        (
            "self._SyncObj__otherNodes: set[Node] = deciding\n",
            "self._SyncObj__otherNodes: set[Node] = deciding | told\n",
        ),
        by="test_message_filter.py test_h21_learners_get_entries_but_do_not_count",
    ),
    _mutant(
        "H21.6",
        "the votes of learners count",
        ELECTIONS,
        (" or peer_id not in self._voters or vote", " or vote"),
        by="test_message_filter.py test_h21_learner_vote_is_ignored",
    ),
    _mutant(
        "H21.7",
        "a list of members counts although its entry was not taken",
        FILTER,
        ("        if entries and fits:", "        if entries:"),
        by="test_message_filter.py test_h21_entries_that_do_not_fit_change_no_members",
    ),
    _mutant(
        "H21.8",
        "who is not in a list that may be taken back is not heard any more",
        MEMBERSHIP,
        ("before = () if is_settled else self._lists[-2:][0][1]", "before = ()"),
        by="test_promises.py test_h21_removed_member_is_accepted_until_the_removal_commits",
    ),
    _mutant(
        "H21.9",
        "who is not known is heard although it proves nothing",
        "server/members/introduction.py",
        ("or not hmac.compare_digest(", "or False and hmac.compare_digest("),
        by="tests/unit/server/members/test_introduction.py test_proof_is_bound_to_key_cluster_and_ca",
    ),
    _mutant(
        "H21.10",
        "a returning server ignores servers that joined meanwhile",
        "server/members/roster.py",
        (
            "if is_alone and self.accept_introduction(",
            "if False and (lambda *_: _)(",
        ),
        by="tests/cluster/test_membership.py test_h21_returning_server_accepts_the_only_remaining_server",
        hangs=True,
    ),
    _mutant(
        "H21.11",
        "a list that is not committed is told to nobody",
        "server/members/roster.py",
        (
            "            answer |= self.introduction()",
            "            answer |= raft.members_committed and self.introduction()",
        ),
        ('or {"membership": dump_membership(self._membership(raft))}', "or {}"),
        by="tests/cluster/test_membership.py test_member_gets_uncommitted_configuration",
    ),
    _mutant(
        "H21.12",
        "a non-member is accepted although there is a leader",
        "server/members/roster.py",
        ("is_alone = raft.leader_id is None and raft", "is_alone = raft"),
        by="tests/cluster/test_membership.py test_h21_introduction_is_ignored_with_current_or_recent_leader",
    ),
    _mutant(
        "H21.13",
        "a non-member is accepted during an election",
        "server/members/roster.py",
        ("is None and raft.last_heard_age_s() > ALONE_S", "is None"),
        by="tests/cluster/test_membership.py test_h21_introduction_is_ignored_with_current_or_recent_leader",
    ),
    _mutant(
        "H21.14",
        "who comes back and knows none of the members believes none of them",
        "server/members/rediscovery.py",
        ("                self._accept_introduction(sender, reply, key_hash)", "                pass"),
        by="tests/cluster/test_membership.py test_h21_returning_server_follows_fully_replaced_cluster",
        hangs=True,
    ),
    _mutant(
        "H21.15",
        "the row of a server that is being removed is written as if it stayed",
        "server/members/roster.py",
        ("        return member.name in self.leaving or all(", "        return False and all("),
        by="tests/cluster/test_membership.py test_server_removed_during_row_sync_stays_left",
    ),
    _mutant(
        "MOVED.1",
        "who has a leader does not look for a member that it cannot reach",
        "server/members/rediscovery.py",
        ("            if self._should_search() or not self._has_asked:", "            if not self._has_asked:"),
        by="tests/sim/test_moves.py test_server_with_stale_addresses_is_found_by_the_majority",
        hangs=True,
    ),
    _mutant(
        "MOVED.2",
        "who knows that a server has moved tells others what stands in the list",
        "server/members/roster.py",
        ("m.name, *self._where(m), m.key_hash", "m.name, m.host, m.port, m.key_hash"),
        by="tests/sim/test_moves.py test_server_that_knows_all_addresses_shares_them",
        hangs=True,
    ),
    _mutant(
        "MOVED.3",
        "a server is asked only where the list says that it is, not where it was heard from",
        "server/members/rediscovery.py",
        ("known = [host_port(*self._peers.where(m)) for m in others] + [", "known = ["),
        by="tests/sim/test_moves.py test_server_that_knows_all_addresses_shares_them",
        hangs=True,
    ),
    _mutant(
        "MOVED.4",
        "what others say of a server counts more than what it says itself",
        "server/node/server_pool.py",
        (
            "for known in (self._hints, self._hearsay):\n            place",
            "for known in (self._hearsay, self._hints):\n            place",
        ),
        by="tests/unit/server/node/test_server_pool.py test_dial_order_is_first_hand_then_second_hand_then_configured",
    ),
    _mutant(
        "MOVED.5",
        "the list of another server counts as if each of those in it had said where it is",
        "server/wiring/server_list.py",
        ("self._peers.hear_say(member.id", "self._peers.hint(member.id"),
        by="tests/cluster/test_membership.py test_outdated_introduction_does_not_replace_address_hint",
    ),
    _mutant(
        "NAME.1",
        "the name of a failed node is free although another server has a connection of it",
        "server/members/enrolment.py",
        ("in replies if is_held is True", "in replies if False"),
        by="tests/attack/test_enrolment.py test_failed_nodes_name_stays_taken_while_it_is_connected",
    ),
    _mutant(
        "NAME.2",
        "the session of a key goes on when its name is another's",
        "server/wiring/node_keys.py",
        ("                self._parts.agents.close_displaced(effect.name, effect.key_hash)", "                pass"),
        by="tests/attack/test_enrolment.py test_name_takeover_ends_the_old_keys_connection_and_writes",
    ),
    _mutant(
        "NAME.3",
        "whoever shows another key is heard for the node of that name",
        "server/leader/node_health.py",
        ('if member is not None and key_hash in ("", member.key_hash) and', "if member is not None and"),
        by="tests/attack/test_enrolment.py test_heartbeat_with_another_key_is_ignored",
    ),
    _mutant(
        "ENROL.1",
        "one address enrols as many names as it likes",
        "server/members/enrolment.py",
        ("        return bucket.take(now)\n", "        return True\n"),
        by="tests/attack/test_enrolment.py test_enrolment_is_rate_limited_by_address_after_a_burst",
    ),
    _mutant(
        "ENROL.2",
        "names that were enrolled and never used stay",
        "server/leader/node_health.py",
        ("        await self._forget_unused(unused, now)\n", ""),
        by="tests/attack/test_enrolment.py test_abandoned_names_are_limited_and_expire",
        hangs=True,
    ),
    _mutant(
        "ENROL.3",
        "names that nobody uses have no bound",
        "server/members/enrolment.py",
        ("if self._unused >= UNUSED_MAX:", "if False:"),
        by="tests/attack/test_enrolment.py test_refusal_for_too_many_unused_names_gives_the_limit",
    ),
    _mutant(
        "H22.1",
        "entries are applied while the tables are copied for a snapshot",
        APPLYING,
        (
            "        if self._snapshots.holds_apply:  # its end schedules another turn\n            return\n",
            "",
        ),
        by="test_snapshotting.py test_nothing_is_applied_while_the_tables_are_copied",
        seed=1,
    ),
    _mutant(
        "H22.2",
        "a snapshot leaves nothing of the log before it",
        SNAPSHOTTING,
        ("kept = self._limits.log_bytes_max // 3", "kept = 0"),
        by="test_snapshotting.py test_h22_a_snapshot_leaves_a_part_of_the_log_for_followers_that_lag_a_little",
    ),
    _mutant(
        "H22.3",
        "the log in memory has no bound",
        SNAPSHOTTING,
        ("return kept < self._limits.log_bytes_max or self._keeps_all", "return True"),
        by="test_snapshotting.py test_full_log_blocks_writes_until_a_snapshot",
    ),
    _mutant(
        "H22.4",
        "entries that no snapshot holds are dropped from the log",
        SNAPSHOTTING,
        (
            "while base < min(floor, first + TRIM_ENTRIES) and size > kept:",
            "while base < journal.last_index and size > kept:",
        ),
        by="test_snapshotting.py test_entries_after_the_snapshot_are_not_compacted",
    ),
    _mutant(
        "H23.1",
        "new entries leave with the next heartbeat",
        DRIVER,
        ("elif journal.last_index != last or replication.is_due:", "elif syncobj.heartbeat_is_due():"),
        by="test_promises.py test_h23_a_write_leaves_at_once_and_not_with_the_next_heartbeat",
        hangs=True,
    ),
    _mutant(
        "H24.1",
        "a commit index beyond the log is believed",
        JOURNAL,
        ("return min(self._commit, self._entries[-1][1])  # H24", "return self._commit"),
        ("self._commit = min(found.commit_index, self.last_index)", "pass"),
        by="test_promises.py test_h24_a_commit_index_beyond_the_log_is_not_believed",
    ),
    _mutant(
        "ACK.1",
        "votes and answers leave before the disk has what they promise",
        TRANSPORT,
        (
            'if message["type"] in _NEED_NO_SYNC or (self._journal.is_durable and not self._waiting):',
            "if True:",
        ),
        by="""test_log.py test_votes_wait_for_the_disk
        test_log.py test_a_follower_answers_heartbeats_while_its_disk_is_slow""",
        seed=3,
    ),
    _mutant(
        "ACK.2",
        "a follower says that it has a snapshot before its disk knows",
        TRANSPORT,
        ('"snapshot", "timeout_now"}', '"snapshot", "timeout_now", "snapshot_answer"}'),
        by="test_snapshotting.py test_snapshot_is_acknowledged_only_when_durable",
    ),
    _mutant(
        "LEASE.1",
        "the lease is longer than the followers' loyalty",
        ELECTIONS,
        ("LEASE = 0.8", "LEASE = 1.2"),
        by="test_message_filter.py test_the_lease_ends_before_its_followers_may_elect_another",
    ),
    _mutant(
        "LEASE.2",
        "the lease goes on after leadership was offered to another",
        "server/raft/lease.py",
        ("        if self.transfer.offers and not self.transfer.are_declined():\n", "        if False:\n"),
        by="test_promises.py test_transfer_voids_the_lease_until_declined",
    ),
    _mutant(
        "LEASE.3",
        "the lease counts from the answer instead of from the question",
        REPLICATION,
        (
            'follower.echoed = max(follower.echoed, message["r"])',
            'follower.echoed = max(follower.echoed, message["r"], self._clock())',
        ),
        by="test_promises.py test_the_lease_counts_from_when_a_round_was_sent_and_not_from_its_answer",
        seed=12,
    ),
    _mutant(
        "LEASE.4",
        "a restarted server votes as if it had promised nothing",
        ELECTIONS,
        ("        self._heard_ns = clock()\n", "        self._heard_ns = clock() - int(60e9)\n"),
        by="test_message_filter.py test_a_restarted_server_counts_as_having_heard_the_leader",
    ),
    _mutant(
        "LEASE.5",
        "rounds of a leadership before count for the lease",
        REPLICATION,
        ("follower.echoed = follower.reset_floor = NEVER", "follower.reset_floor = NEVER"),
        by="test_message_filter.py test_responses_from_an_earlier_leadership_give_no_lease",
    ),
    _mutant(
        "LEASE.6",
        "the number of another leader's clock counts for the lease",
        SNAPSHOTTING,
        ('"r": message["r"] if message["term"] == self._syncobj.term() else 0,', '"r": message["r"],'),
        by="test_snapshotting.py test_round_of_a_previous_leader_is_not_echoed",
    ),
    _mutant(
        "LEASE.7",
        "an offer of leadership has passed although the heir may not have read it yet",
        TRANSFER,
        (" or (follower is not None and follower.echoed > round_):", " or follower is not None:"),
        by="test_promises.py test_transfer_voids_the_lease_until_declined",
    ),
    _mutant(
        "LEASE.9",
        "only the last offer of leadership is remembered",
        TRANSFER,
        (
            "                    self.offers[transferee] = ",
            "                    self.offers.clear()\n                    self.offers[transferee] = ",
        ),
        by="test_promises.py test_an_offer_that_was_made_before_the_last_one_voids_the_lease_too",
    ),
    _mutant(
        "LEASE.8",
        "who is offered leadership may take it later as well",
        ELECTIONS,
        ("            syncobj.doTick(0)\n            self._transfer_term = -1\n", ""),
        by="test_message_filter.py test_an_offer_of_leadership_is_taken_at_once_or_never",
    ),
    _mutant(
        "SHARED.1",
        "the record outlives the applying of an entry",
        "server/raft/role.py",
        ("self.on_read_state()  # SHARED: before a result or the commit index leaves this process", "pass"),
        by="tests/cluster/test_shared_barrier.py test_the_record_is_withdrawn_before_an_entry_is_applied",
    ),
    _mutant(
        "SHARED.2",
        "the record outlives an offer of leadership",
        "server/raft/leadership_transfer.py",
        ("self._on_offer()  # SHARED", "pass"),
        by="tests/cluster/test_shared_barrier.py test_the_lease_is_withdrawn_before_leadership_is_offered",
    ),
    _mutant(
        "SHARED.3",
        "the record outlives the leadership",
        "server/raft/role.py",
        ("self.on_read_state()  # SHARED: before this server votes for another", "pass"),
        by="tests/cluster/test_shared_barrier.py test_the_lease_is_withdrawn_when_the_leader_steps_down",
    ),
    _mutant(
        "SHARED.4",
        "the record outlives the lease",
        "server/rpc/shared_barrier.py",
        ("min(until_ns, raft.lease_end_ns()),", "until_ns if raft.lease_valid() else 0,"),
        by="tests/cluster/test_shared_barrier.py test_the_record_expires_with_the_lease",
    ),
    _mutant(
        "SHARED.5",
        "a sole voter's record lasts as long as its lease",
        "server/rpc/shared_barrier.py",
        ("min(until_ns, raft.lease_end_ns()),", "raft.lease_end_ns(),"),
        by="tests/cluster/test_shared_barrier.py test_the_record_of_a_paused_or_killed_process_expires",
    ),
    _mutant(
        "SHARED.6",
        "a restarted server does not wait for its previous record to expire",
        "server/wiring/server.py",
        ("await self.parts.shared_barrier.outlast_previous()", "pass"),
        by="tests/cluster/test_shared_barrier.py test_a_restarted_server_waits_until_the_previous_record_has_expired",
    ),
    _mutant(
        "SHARED.7",
        "the agent uses a record whose invalidations it has not received",
        "agent/cluster/connection/shared_barrier.py",
        ("if index != reported_index and", "if False and"),
        by="tests/cluster/test_shared_barrier.py test_a_write_needs_a_barrier_that_reports_it",
    ),
    _mutant(
        "SHARED.8",
        "the record outlives an ACL token",
        "agent/cluster/connection/shared_barrier.py",
        ("if token_expiry_ms != NEVER and time.time() * 1000 >= token_expiry_ms:", "if False:"),
        by="tests/cluster/test_shared_barrier.py test_the_record_names_the_first_expiry_of_a_token",
    ),
    _mutant(
        "READINDEX.1",
        "a read is answered without a round",
        READS,
        (
            "while self.rounds and self.rounds[0][0] <= answered and self.rounds[0][1] <= applied:",
            "while self.rounds:",
        ),
        by="test_log.py test_a_read_is_answered_by_a_round_that_began_after_it",
    ),
    _mutant(
        "READINDEX.2",
        "a read joins a round that was sent before it arrived",
        READS,
        (
            "        self.waiting.append(waiter)\n",
            "        (self.rounds[-1][2] if self.rounds else self.waiting).append(waiter)\n",
        ),
        by="test_promises.py test_read_never_joins_a_round_in_flight",
        hangs=True,
    ),
    _mutant(
        "READINDEX.3",
        "a read is answered before what it must see is applied",
        READS,
        (" and self.rounds[0][1] <= applied:", ":"),
        by="test_log.py test_a_new_leader_reads_nothing_before_its_first_entry_is_committed",
    ),
    _mutant(
        "READINDEX.4",
        "barriers of a server share a round that began before them",
        "runtime/concurrency/single_flight.py",
        ("            self._next = []\n            answer", "            answer"),
        ("await self._run(self._since)\n", "await self._run(self._since)\n                self._next = []\n"),
        by="tests/unit/runtime/concurrency/test_single_flight.py test_a_request_never_joins_a_round_that_has_begun",
    ),
    _mutant(
        "READINDEX.5",
        "two rounds of one moment are the same",
        REPLICATION,
        ("self.round = max(self._clock(), self.round + 1)", "self.round = self._clock()"),
        by="test_message_filter.py test_rounds_grow_although_the_clock_stands_still",
    ),
    _mutant(
        "NOOP.1",
        "a new leader reads before the no-op of its term is committed",
        READS,
        (
            "index = max(self._syncobj.commit_index(), self._syncobj.noop_index() or 0)",
            "index = self._syncobj.commit_index()",
        ),
        by="test_log.py test_a_new_leader_reads_nothing_before_its_first_entry_is_committed",
        seed=1,
    ),
    _mutant(
        "NOOP.2",
        "a new leader has a lease before the no-op of its term is committed",
        ADAPTER,
        (
            "return self.is_leader() and noop is not None and self._SyncObj__raftLastApplied >= noop",
            "return self.is_leader()",
        ),
        by="""test_log.py test_a_new_leader_reads_nothing_before_its_first_entry_is_committed
        test_promises.py test_a_new_leader_changes_no_members_before_its_first_entry_is_committed""",
        seed=2,
    ),
    _mutant(
        "MEMBERS.1",
        "two changes of the members at once",
        CHANGES,
        (
            "        if membership.index > syncobj.commit_index():\n            raise Conflict(",
            "        if False:\n            raise Conflict(",
        ),
        by="tests/cluster/test_raft_cluster.py test_members_change_one_at_a_time_and_never_the_leader_itself",
    ),
    _mutant(
        "MEMBERS.2",
        "one change of the members touches several voters",
        MEMBERS,
        ("    if len(voters(old) ^ voters(new)) > 1:", "    if False:"),
        by="""test_active_configuration.py test_two_voters_never_change_at_once
        test_active_configuration.py test_any_two_majorities_before_and_after_an_allowed_change_share_a_server""",
    ),
    _mutant(
        "MEMBERS.3",
        "members change before an entry of the leader's term is committed",
        CHANGES,
        (
            "if not syncobj.is_established() or self._journal.durable_index < (syncobj.noop_index() or 0):",
            "if False:",
        ),
        by="test_promises.py test_a_new_leader_changes_no_members_before_its_first_entry_is_committed",
        hangs=True,
    ),
    _mutant(
        "MEMBERS.4",
        "the leader removes itself",
        CHANGES,
        ("        if self._node_id not in voters(new):\n", "        if False:\n"),
        by="tests/cluster/test_raft_cluster.py test_members_change_one_at_a_time_and_never_the_leader_itself",
    ),
    _mutant(
        "MEMBERS.5",
        "the last voter can be removed",
        MEMBERS,
        ("    if not voters(new):", "    if False:"),
        by="test_active_configuration.py test_the_last_voter_stays",
    ),
    _mutant(
        "TRANSFER.1",
        "leadership is offered to who lacks entries",
        TRANSFER,
        (
            "                if is_caught_up and loop.time() >= offer_at:",
            "                if loop.time() >= offer_at:",
        ),
        by="test_promises.py test_transfer_waits_for_catch_up_and_blocks_writes",
    ),
    _mutant(
        "TRANSFER.2",
        "new entries are begun while leadership is handed over",
        DRIVER,
        ("\n            and not self.transfer.in_progress\n", "\n"),
        by="test_promises.py test_transfer_waits_for_catch_up_and_blocks_writes",
        hangs=True,
    ),
    _mutant(
        "TRANSFER.3",
        "anyone may tell a server to stand for election",
        ELECTIONS,
        (" and syncobj.leader_id() == peer_id and self._votes_itself:", " and self._votes_itself:"),
        by="test_promises.py test_transferee_campaigns_at_once_with_the_transfer_flag",
    ),
    _mutant(
        "SNAP.1",
        "a piece of a snapshot that does not follow is taken",
        SNAPSHOTTING,
        ('elif message["data"] and message["offset"] == incoming.offset:', 'elif message["data"]:'),
        ('incoming.write(message["offset"], ', "incoming.write(incoming.offset, "),
        by="test_snapshotting.py test_h22_a_piece_that_does_not_follow_is_not_taken",
    ),
    _mutant(
        "SNAP.2",
        "a piece of a snapshot of an earlier leader is taken",
        FILTER,
        ('elif message["term"] == self._syncobj.term() and self._syncobj.leader_id() == peer_id:', "elif True:"),
        by="test_message_filter.py test_snapshot_chunk_is_accepted_only_from_the_current_leader",
    ),
    _mutant(
        "SNAP.3",
        "a received snapshot is not verified",
        SNAPSHOTS,
        (
            "if (snapshot.id, snapshot.index, snapshot.term) != (self.id, self.index, self.term):",
            "if False:",
        ),
        (
            '            raise DamagedSnapshot(f"{path} is damaged at byte {at}: the checksum is wrong")',
            "            pass",
        ),
        ("            if end != [count, size, crc]:", "            if False:"),
        by="test_snapshotting.py test_a_snapshot_that_was_damaged_on_its_way_is_asked_for_again",
    ),
    _mutant(
        "SNAP.4",
        "a snapshot gets its name before it is on the disk",
        SNAPSHOTS,
        ("        file.sync()\n        name", "        name"),
        by="persistence/test_snapshots.py test_power_failure_leaves_the_old_or_the_new_snapshot_intact",
        seed=1,
    ),
    _mutant(
        "SNAP.5",
        "a received snapshot gets its name before it is on the disk",
        SNAPSHOTS,
        ("                file.sync()\n                self._disk.rename(", "                self._disk.rename("),
        by="persistence/test_snapshots.py test_transfer_succeeds_after_a_power_failure_at_any_point",
    ),
    _mutant(
        "SNAP.6",
        "a snapshot is taken in the middle of an entry",
        SNAPSHOTTING,
        ("while not self.is_idle() or self._installing", "while self._installing"),
        by="test_snapshotting.py test_a_snapshot_is_never_taken_in_the_middle_of_an_entry",
    ),
    _mutant(
        "SNAP.7",
        "a snapshot that the log has overtaken takes the state back",
        SNAPSHOTTING,
        (
            "                if snapshot.index > syncobj.commit_index():\n                    if journal",
            "                if True:\n                    if journal",
        ),
        by="test_snapshotting.py test_outdated_snapshot_rolls_nothing_back",
        hangs=True,
    ),
    _mutant(
        "CRC.1",
        "checksums of the journal are not looked at",
        JOURNAL_FORMAT,
        ("return body if zlib.crc32(body, crc_seed(salt, at)) == crc else None", "return body"),
        by="""persistence/test_journal.py test_a_flipped_bit_in_the_middle_is_refused_and_nothing_is_touched
        persistence/test_journal.py test_power_failure_at_any_point_keeps_synced_records_and_invents_none""",
        seed=12,
    ),
    _mutant(
        "CRC.2",
        "the checksum of a journal's header is not looked at",
        JOURNAL_FORMAT,
        ("if zlib.crc32(head) != _U32.unpack_from(data, HEADER_BYTES - _U32.size)[0]:", "if False:"),
        by="persistence/test_journal.py test_a_flipped_bit_in_the_beginning_is_refused_since_it_was_made_whole",
    ),
    _mutant(
        "CRC.3",
        "checksums of a snapshot are not looked at",
        SNAPSHOTS,
        (" or zlib.crc32(body, at & 0xFFFFFFFF) != crc:", ":"),
        ("            if end != [count, size, crc]:", "            if False:"),
        by="""test_snapshotting.py test_h9_a_log_whose_snapshot_is_damaged_is_not_started_from_an_empty_state
        test_snapshotting.py test_a_snapshot_that_was_damaged_on_its_way_is_asked_for_again""",
    ),
    _mutant(
        "BOOTSTRAP.1",
        "a cluster is founded before all its members hold it",
        "server/members/bootstrap_protocol.py",
        ("        if not lacking:\n", "        if True:\n"),
        by="""tests/unit/server/members/test_bootstrap.py test_crashes_and_lost_messages_end_in_one_cluster
        tests/unit/server/members/test_bootstrap.py test_partitions_never_bootstrap_overlapping_clusters""",
    ),
    _mutant(
        "BOOTSTRAP.2",
        "a founding that was refused may be held later",
        "server/members/bootstrap_protocol.py",
        ("        if cluster_id in stored.refused:\n", "        if False:\n"),
        by="tests/unit/server/members/test_bootstrap.py test_prepare_and_refuse_exclude_each_other",
    ),
    _mutant(
        "BOOTSTRAP.3",
        "a founding that is held may be refused",
        "server/members/bootstrap_protocol.py",
        (
            "        if self._is_mine(cluster_id):\n            return self.stored, f",
            "        if False:\n            return self.stored, f",
        ),
        by="tests/unit/server/members/test_bootstrap.py test_prepare_and_refuse_exclude_each_other",
    ),
    _mutant(
        "BOOTSTRAP.4",
        "a cluster is founded beside one that is seen",
        "server/members/bootstrap_protocol.py",
        ("            self.existing = peer\n", "            pass\n"),
        by="tests/unit/server/members/test_bootstrap.py test_existing_cluster_prevents_bootstrap",
    ),
    _mutant(
        "BOOTSTRAP.5",
        "a promise about a founding is given before it is on the disk",
        "server/members/bootstrap.py",
        (
            "        try:\n            self._store(stored)\n",
            "        try:\n            self._protocol.stored = stored\n",
        ),
        by="tests/unit/server/members/test_bootstrap.py test_the_file_is_synced_before_the_answer",
    ),
    _mutant(
        "BOOTSTRAP.6",
        "a server whose log is gone votes with its old identity",
        "server/members/bootstrap.py",
        (
            "if stored.committed is not None and stored.started and not (has_data if has_log is None else has_log):",
            "if False:",
        ),
        by="tests/unit/server/members/test_bootstrap.py test_server_that_lost_its_log_refuses_to_start",
    ),
    _mutant(
        "LIVED.1",
        "a data directory is started without what its notes name",
        "server/members/incarnation.py",
        ("    _check_parts(directory, first, stored, has_log)\n", ""),
        by="tests/unit/server/members/test_incarnation.py test_every_recorded_part_is_required",
    ),
    _mutant(
        "LIVED.2",
        "a journal that ends before what is noted is believed",
        JOURNAL,
        ("    if found.position < reached:\n", "    if False:\n"),
        by="test_peer_history.py test_journal_shorter_than_its_recorded_position_is_refused",
        seed=8,
    ),
    _mutant(
        "LIVED.3",
        "a note beside the key that is lost or old is made good by the other",
        "server/members/incarnation.py",
        ("    if first is None or (second is not None and first.starts < second.starts):\n", "    if False:\n"),
        by="""tests/unit/server/members/test_incarnation.py test_outdated_record_beside_the_key_is_refused
        tests/unit/server/members/test_incarnation.py test_only_the_record_beside_the_key_is_required""",
    ),
    _mutant(
        "LIVED.4",
        "a server runs with another server's key",
        "server/members/incarnation.py",
        ("    if found != key_hash:\n", "    if False:\n"),
        by="tests/unit/server/members/test_incarnation.py test_node_key_must_match",
    ),
    _mutant(
        "LIVED.5",
        "who is listed as a voter begins with an empty log",
        "server/members/bootstrap_protocol.py",
        (
            "        if mine.suffrage == VOTER:\n            self.counted_on",
            "        if False:\n            self.counted_on",
        ),
        by="tests/unit/server/members/test_bootstrap.py test_listed_voter_without_a_log_waits_for_replacement",
    ),
    _mutant(
        "LIVED.6",
        "a server that does not know a process of its own, which was seen, is heard",
        "server/raft/peer_history.py",
        ("        if seen_process not in lineage and seen_starts > starts - len(lineage):\n", "        if False:\n"),
        by="""test_peer_history.py test_peer_must_list_the_incarnation_that_was_seen
        test_peer_history.py test_vote_of_a_peer_with_lost_data_is_ignored""",
    ),
    _mutant(
        "LIVED.7",
        "a server whose log ends before what it has acknowledged is heard",
        "server/raft/peer_history.py",
        ('        if message["last_index"] < acknowledged:\n', "        if False:\n"),
        by="""test_peer_history.py test_log_shorter_than_its_acknowledgements_is_reported
        test_peer_history.py test_a_follower_that_comes_back_with_less_than_it_acknowledged_is_told_so""",
    ),
    _mutant(
        "LIVED.8",
        "what a server says counts although it has lost its log",
        AMNESIA,
        ("            self.lost.add(peer_id)\n", ""),
        by="test_peer_history.py test_vote_of_a_peer_with_lost_data_is_ignored",
    ),
    _mutant(
        "LIVED.9",
        "a running server does not note how far its journal is",
        STORAGE,
        ("            self._on_reached(self._reached)\n", ""),
        by="test_peer_history.py test_journal_position_is_reported_periodically",
        hangs=True,
    ),
    _mutant(
        "LINK.1",
        "two connections of a pair are alive at once",
        TRANSPORT,
        ("        if old is not None:\n", "        if False:\n"),
        by="test_log.py test_a_new_connection_replaces_the_old_one",
    ),
    _mutant(
        "PAUSE.1",
        "a leader that stood still judges its followers before it has read what they said",
        STALLS,
        (
            "self._stood_still = since_s >= self._pause_s and not self._stood_still",
            "self._stood_still = False",
        ),
        by="test_promises.py test_paused_leader_reads_messages_before_judging_peers",
        hangs=True,
    ),
    _mutant(
        "PAUSE.2",
        "a server each of whose turns is long never does its work",
        STALLS,
        (" and not self._stood_still", ""),
        by="test_log.py test_server_makes_progress_when_every_turn_is_slow",
        hangs=True,
    ),
    _mutant(
        "HANG.1",
        "a leader whose disk hangs leads on, and nobody can write",
        DRIVER,
        ("            self.syncobj.step_down()\n", "            pass\n"),
        by="test_log.py test_a_leader_whose_disk_hangs_lets_another_one_lead",
        hangs=True,
    ),
    _mutant(
        "HANG.2",
        "a server whose disk hangs stands for election",
        ELECTIONS,
        (" or self.disk_hangs:", ":"),
        by="""test_log.py test_a_leader_whose_disk_hangs_lets_another_one_lead
        test_log.py test_stalled_follower_logs_once_and_forgets_a_lost_leader""",
    ),
    _mutant(
        "HANG.3",
        "a disk at its first write counts as one that hangs",
        STALLS,
        (
            "        self._looked_s = self._disk_moved_s = self._loop.time()\n",
            "        self._looked_s, self._disk_moved_s = self._loop.time(), 0.0\n",
        ),
        by="test_log.py test_a_disk_that_is_at_its_first_write_does_not_hang",
    ),
    _mutant(
        "HANG.4",
        "a pause of the process counts as one of its disk",
        STALLS,
        ("            self._disk_moved_s += since_s", "            pass"),
        by="test_log.py test_process_pause_is_not_a_disk_stall",
    ),
    _mutant(
        "ROOM.1",
        "the log of a follower that applies slowly grows without end",
        FILTER,
        ("new[0][0][:1] == BATCH and not self._has_room()", "False"),
        by="test_snapshotting.py test_a_followers_log_is_bounded_too_and_goes_on_when_there_is_room",
    ),
    _mutant(
        "ROOM.2",
        "the leader's log grows without end while no snapshot can be written",
        DRIVER,
        ("            and self.snapshots.has_room\n", ""),
        by="test_snapshotting.py test_full_log_blocks_writes_until_a_snapshot",
    ),
    _mutant(
        "ROOM.3",
        "a log that is full when the server starts stays full",
        SNAPSHOTTING,
        ("            self._start(self._trim())  # the process", "            pass  # the process"),
        by="test_snapshotting.py test_restart_completes_an_interrupted_compaction",
        hangs=True,
    ),
    _mutant(
        "ROOM.4",
        "a follower whose log is full has all that it lacks sent again and again",
        FILTER,
        (" and self._asked_full % FULL_ASKS_EVERY:", " and False:"),
        by="test_snapshotting.py test_a_followers_log_is_bounded_too_and_goes_on_when_there_is_room",
    ),
    _mutant(
        "ROOM.5",
        "a log that goes on behind a received snapshot stays as long as it was",
        SNAPSHOTTING,
        ("remove_older(disk, keep))\n            await self._trim()\n", "remove_older(disk, keep))\n"),
        by="test_snapshotting.py test_a_log_that_fits_the_snapshot_is_shortened_like_any_other",
    ),
    _mutant(
        "LIBRARY.1",
        "any version of pysyncobj will do",
        ADAPTER,
        ("    if found != LIBRARY_SHA256:\n", "    if False:\n"),
        by="test_log.py test_another_version_of_the_library_is_refused",
    ),
    _mutant(
        "DEDUP.1",
        "an entry that comes twice is applied twice",
        "server/state/store.py",
        ("if client is not None and (earlier := client.results.get(sequence)) is not None:", "if earlier := None:"),
        by="tests/unit/server/state/test_store.py test_duplicate_entry_is_applied_once_with_the_same_result",
        seed=0,
    ),
    _mutant(
        "DEDUP.2",
        "what clients were told is not part of a snapshot",
        "server/state/store.py",
        ("        self.clients = loaded.clients\n", ""),
        by="tests/unit/server/state/test_store.py test_a_restored_server_repeats_results_as_well",
        seed=1,
    ),
    _mutant(
        "DEDUP.3",
        "a write may be repeated after its result was acknowledged",
        "server/state/engine/dedup.py",
        ("        if sequence < known:\n", "        if False:\n"),
        by="tests/unit/server/state/test_store.py test_results_are_forgotten_once_the_client_has_them",
        seed=1,
    ),
    _mutant(
        "PARTS.1",
        "an entry counts as applied although its last command is half done",
        APPLYING,
        ("done += len(outcome)", "done += len(part)"),
        by="test_log.py test_half_applied_proposal_is_resumed_first",
        hangs=True,
    ),
    _mutant(
        "PARTS.2",
        "watches show what a half-done command has left",
        "server/node/state_reader.py",
        ("        while self._store.is_partly_applied:\n", "        await asyncio.sleep(0)\n        while False:\n"),
        by="tests/unit/server/node/test_watches.py test_partly_deleted_tree_is_never_visible",
    ),
    _link_mutant(
        "SITES.1",
        "a write that is retried across a link gets a new identity",
        "server/federation/requests/outbound.py",
        (
            "                    is_unknown |= changes and e.was_sent\n",
            "                    is_unknown |= changes and e.was_sent\n"
            '                    if request[0] == "write":\n'
            '                        request = "write", (f"retry at {self._node.clock()}", 1, 1), *request[2:]\n',
        ),
        seed=0,
    ),
    _link_mutant(
        "SITES.2",
        "a write whose response was lost on a link is reported as not done",
        "server/federation/requests/outbound.py",
        ("                    is_unknown |= changes and e.was_sent\n", ""),
        seed=1,
    ),
    _link_mutant(
        "SITES.3",
        "a remote read skips the read barrier",
        "server/federation/reads/inbound_reads.py",
        ("await node.barrier(mode, is_of_query=True)", 'await node.barrier("stale")'),
        seed=1,
    ),
    _link_mutant(
        "SITES.4",
        "a remote read joins a round that has already started",
        "runtime/concurrency/rounds.py",
        ("        async with state.slots:\n            state.waiting = None\n", "        async with state.slots:\n"),
        seed=0,
    ),
    _link_mutant(
        "SITES.5",
        "a secondary keeps the rows that the primary deleted while they were disconnected",
        "server/federation/replication/receiver.py",
        ("batch.changes.setdefault((name, key), None)", "pass"),
        seed=0,
    ),
    _link_mutant(
        "SITES.6",
        "the subscribers of a remote watch miss what changed while it reconnected",
        "server/federation/reads/mirror.py",
        ("if old is not None and (old.index, old.hides, old.rows) != (result.index, hides, result.rows):", "if False:"),
        seed=2,
    ),
    _procedure_mutant(
        "SITES.7",
        "a forced promotion switches a secondary whose primary works",
        "server/federation/primary/promotion.py",
        ("        primary = self._node.followed\n", "        return False\n"),
        seed=0,
    ),
    _procedure_mutant(
        "SITES.8",
        "a secondary takes the older data of a rebuilt primary",
        "server/federation/replication/consent.py",
        (
            "not other.lacks_own_changes or",
            "other.own.lineage.position is None or other.own.lineage.position[0] == other.primary or not other.lacks_own_changes or",
        ),
        seed=25,
    ),
    _procedure_mutant(
        "SITES.9",
        "link follow needs -force only for what would disappear",
        "server/federation/primary/following.py",
        ("self._needs_force(other)", "any(own is not None for own, _ in other.differences)"),
        seed=5,
    ),
)
