"""Withdraws a data set or a file from a member's state folders, and traces its effect on the run.

A round is *affected* once an update made from the data has entered the Shared Base, and a *restart* is a document by
which the founders roll the run back to before that. The evidence in each folder is its *trail*: which data sets the
peer had in each session (from one start to the next stop), and which updates its ledger lists.

`tapestry audit withdraw` and `tapestry run withdraw` both begin with `withdraw_locally`, which needs neither a key nor
the network. `swarm.sovereignty.auditing.withdrawal` decides which rounds are affected, and this module reads the
evidence for it.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.running import state_folders
from peers.tools.lineage.folder_history import FolderHistory, members_of, read_history
from peers.tools.lineage.history import read_run
from peers.tools.lineage.restart_plan import Restart, plan_restart
from peers.tools.lineage.stopping import Stopped, is_read_by_script, stop_using
from peers.tools.lineage.withdrawn_data import identify, is_shared_text, last_data, unread_datasets
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.artefacts import Artefact
from swarm.sovereignty.auditing.withdrawal import Base, Impact, Trail, assess_impact
from swarm.sovereignty.permit import term_of
from swarm.sovereignty.sessions import read_sessions
from swarm.sovereignty.withdrawn import WithdrawnData
from swarm.storage.past_rounds import derived_files, find_restorable, read_trail
from swarm.sync.folder import last_record

SHARED_TEXT = (
    "is text that the run provides to its peers, so no member can withdraw it alone: the members remove it from the "
    "charter with `tapestry charter amend`, and `tapestry run rollback` undoes its rounds"
)


@dataclass(frozen=True, kw_only=True)
class Folders:
    """The state folders of a member's peers in one run, and the data to withdraw from them."""

    run: Run
    states: list[Path]
    data: WithdrawnData
    unaffected: frozenset[PeerId]
    """Other peers of the member that never had the data."""

    def may_have_data(self, artefact: Artefact) -> bool:
        """Return whether one version of a data set contains any of the data, or may."""
        return self.data.may_be_in(artefact.source, artefact.version)


@dataclass(frozen=True, kw_only=True)
class WithdrawalReport:
    """The report on a withdrawal."""

    impact: Impact
    trails: list[Trail]
    members: set[str]
    """The members whose peers wrote the trails, which is normally one."""
    newest: FolderHistory
    """The chain that was traced. The report says nothing about later rounds."""
    has_unconfirmed_update: bool
    """Whether an update from the data has left for a later round, which the others may have committed with it."""
    copies: list[Path]
    """The local files that derive from an affected base."""
    erased: list[Path]
    warnings: list[str]
    """Reasons for which the report may be incomplete."""
    next_steps: list[str]

    @property
    def last_round(self) -> int:
        """The last round that was traced."""
        return self.newest.end.round

    @property
    def rounds(self) -> list[int]:
        """The rounds with an update that was, or may have been, made from the data."""
        return sorted({contribution.round for contribution in self.impact.contributions})


def open_folders(typed: str, states: Sequence[Path], unaffected: Collection[PeerId] = ()) -> Folders:
    """Check the folders, and find the data set or the file that the user has named. Nothing is changed yet.

    Raises:
        UsageError: a folder is no state folder, or the file cannot be withdrawn.
        LineageError: the folders belong to different runs.
    """
    states = list({state.resolve(): state for state in states}.values())  # each folder once
    run = read_run(states[0], None)
    for state in states[1:]:
        read_run(state, run.id)  # refuses a folder of another run
    return Folders(run=run, states=states, data=identify(typed, states), unaffected=frozenset(unaffected))


def describe_unknown_name(folders: Folders) -> str:
    """Return a sentence if no peer here has used data of this name, which may be mistyped, and else ""."""
    if folders.data.sources:
        return ""
    if folders.data.kind != "dataset":
        return (
            f"no peer here has read the {folders.data.kind} {folders.data.name}, or a copy of it. Check the path. To "
            "keep out text that no peer has read yet, just remove it from the data folder"
        )
    sessions = [session for state in folders.states for session in read_sessions(state)]
    known = {artefact.source for session in sessions for artefact in session.data}
    known.update(name for state in folders.states for name in unread_datasets(state))
    names = ", ".join(sorted(known)) or "none at all"
    return (
        f"no peer here has trained on a data set called {folders.data.name!r}, and it is neither a file nor a known "
        f"subfolder of the data folder. Give one of those, or a data set's name; on record: {names}"
    )


def withdraw_locally(folders: Folders) -> Stopped:
    """Stop the peers' use of the data for good, and erase their packed copies. Errors are those of `stop_using`."""
    if is_shared_text(folders.data.name, folders.states):
        return Stopped(warnings=[f"{folders.data.name!r} {SHARED_TEXT}"])
    return stop_using(folders.data, folders.states)


def trace(folders: Folders, stopped: Stopped, live: FolderHistory | None = None) -> WithdrawalReport:
    """Trace the data through the newest chain that the folders have, or through the `live` one of the run's peers.

    Raises:
        UsageError: no peer can have trained on data of that name.
        StateError: a folder cannot be read.
    """
    run = folders.run
    states = folders.states
    histories = [read_history(run, state) for state in states]
    # The trails come second, because a running peer's ledger must be at least as new as the records.
    trails = [read_trail(state) for state in states]
    newest = max([*histories, live] if live else histories, key=lambda history: history.recency)

    members = members_of(trails, newest)
    # All volunteers share one member's name, so it does not say which of them belong together.
    member_peers = {peer for member in members - {OPEN_MEMBER} for peer in newest.peers_by_member.get(member, ())}
    initial_base = Base(0, "", run.charter.model.state_digest)
    suspects = member_peers - folders.unaffected
    impact = assess_impact(
        folders.data.name,
        trails,
        newest.rounds,
        initial_base,
        suspects,
        folders.may_have_data,
        withdrawal_id=folders.data.id,
    )

    warnings = list(stopped.warnings)
    unknown_name = describe_unknown_name(folders)
    if unknown_name and not impact.contributions:
        raise UsageError(unknown_name)
    if unknown_name:
        warnings.append(unknown_name)  # Peers without evidence may still have used it.
    if folders.data.unlisted_versions:
        warnings.append("some earlier starts of a peer left no list of their files, so they count as using this one")
    unconfirmed = _unconfirmed_updates(folders, trails, newest)
    warnings += unconfirmed
    if OPEN_MEMBER in members:
        warnings.append("the records do not link a volunteer's peers, so rounds of a lost state folder are missing")
    for state, history in zip(states, histories, strict=True):
        # The report ends where the newest history does. That is too early if its folder has further record files.
        ends_early = newest.end.round <= history.end.round < last_record(state)
        if ends_early and not state_folders.is_in_use(state):
            warnings.append(f"the record of round {history.end.round + 1} in {state} is missing or damaged")

    copies: list[Path] = []
    if impact.affected:
        copies = [path for state in states for path in derived_files(state, impact.last_clean.round + 1)]
    return WithdrawalReport(
        impact=impact,
        trails=trails,
        members=members,
        newest=newest,
        has_unconfirmed_update=bool(unconfirmed),
        copies=copies,
        erased=stopped.erased,
        warnings=warnings,
        next_steps=list(_next_steps(folders)),
    )


def plan_offline_restart(folders: Folders, withdrawal: WithdrawalReport) -> Restart | None:
    """Plan a restart from the newest unaffected round that one of the folders can restore, if any round is affected."""
    impact = withdrawal.impact
    if not impact.affected:
        return None
    # Round 0 is always possible, because the founders and the bootstrap node keep the initial weights.
    round_number, state = find_restorable(folders.states, impact.last_clean.round) or (0, folders.states[0])
    trainers = {trail.peer for trail in withdrawal.trails if trail.peer is not None and trail.sessions}
    trainers.update(impact.missing_peers)
    newest = withdrawal.newest
    own_trail = next(trail for trail in withdrawal.trails if trail.place == newest.place)
    return plan_restart(folders.run, state, round_number, newest, own_trail, trainers)


def _unconfirmed_updates(folders: Folders, trails: Sequence[Trail], newest: FolderHistory) -> list[str]:
    """Return a warning if a peer stopped during a round, which the others may have committed with its update."""
    for trail in trails:
        for entry, decision in reversed(trail.updates):
            # An update of an earlier term was made for a round that a restart has given up.
            if decision.round <= newest.end.round or term_of(decision.basis) < newest.term:
                continue
            session = trail.session_at(entry)
            if session is None or any(map(folders.may_have_data, session.data)):
                return [
                    f"an update for round {decision.round} has left {trail.place}, and that round is not on record "
                    "here: repeat this command once the peer has caught up without the data"
                ]
    return []


def _next_steps(folders: Folders) -> Iterator[str]:
    """Yield what the user still has to do about the data itself."""
    is_in_a_data_folder = any(map(os.path.exists, folders.data.paths))
    for state in folders.states:
        if is_read_by_script(state, folders.data):
            yield (
                f"the script or cluster job of {state} reads the text by itself, so its peer refuses to run "
                f"while the policy names {folders.data.name!r}. Stop it, remove the text from it and the data set from "
                "the policy, and start it again without its own checkpoints, whose optimizer state has seen the text"
            )
        elif not folders.data.paths and any(map(folders.may_have_data, last_data(state))):
            is_in_a_data_folder = True  # An earlier release has kept no list of the files.

    if is_in_a_data_folder:
        yield (
            "these peers leave the data out from now on, even under another name. Remove its files from the data "
            "folder too, because a peer with a new state folder cannot recognise them"
        )
