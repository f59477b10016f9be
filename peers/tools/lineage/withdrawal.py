"""Withdraws a data set from a member's state folders: traces its effect, erases its packed text, and plans a restart.

*Packed text* is a peer's tokenized copy of the data. A round is *affected* once an update made from the data set has
entered the Shared Base, and a *restart* is a document by which the founders roll the run back to before that. The
evidence in each folder is its *trail*: which data sets the peer had in each session (from one start to the next stop),
and which updates its ledger lists.

This implements `tapestry audit withdraw`. `swarm.sovereignty.auditing.withdrawal` decides which rounds are affected,
and this module reads the evidence for it. It holds the folders' locks meanwhile, so that no peer trains on text that is
reported as erased.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from peers.data.shards.own import erase, is_packed
from peers.tools.lineage.folder_history import FolderHistory, members_of, read_history
from peers.tools.lineage.history import read_run
from peers.tools.lineage.restart_plan import Restart, plan_restart
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sovereignty.auditing.withdrawal import Base, Impact, Trail, assess_impact
from swarm.sovereignty.sessions import read_sessions
from swarm.storage.past_rounds import derived_files, find_restorable
from swarm.sync.folder import last_record


@dataclass(frozen=True, kw_only=True)
class Withdrawal:
    """The result of a withdrawal."""

    impact: Impact
    last_round: int
    """The last round on record here. The report says nothing about later ones."""
    copies: list[Path]
    """The local files that derive from an affected base."""
    erased: list[Path]
    restart: Restart | None
    """None if no round is affected."""
    warnings: list[str]
    """Reasons for which the report may be incomplete."""
    next_steps: list[str]

    @property
    def rounds(self) -> list[int]:
        """The rounds with an update that was, or may have been, made from the data set."""
        return sorted({contribution.round for contribution in self.impact.contributions})


def withdraw_dataset(dataset: str, states: Sequence[Path], unaffected: Collection[PeerId] = ()) -> Withdrawal:
    """Trace a data set through the run, and erase the packed copies of its text.

    Args:
        states: state folders of the member's peers.
        unaffected: other peers of the member that never had the data set.

    Raises:
        UsageError: a folder is no state folder, or no peer can have trained on the data set.
        LineageError: the folders belong to different runs.
        StateError: a peer still trains on the data set, or a folder cannot be read.
    """
    states = list({state.resolve(): state for state in states}.values())  # each folder once
    run = read_run(states[0], None)
    for state in states[1:]:
        read_run(state, run.id)  # refuses a folder of another run

    with ExitStack() as locks:
        stopped, warnings = _lock_folders(dataset, states, locks)
        histories = [read_history(run, state) for state in states]
        trails = [history.trail for history in histories]
        newest = max(histories, key=lambda history: history.recency)
        members = members_of(trails, newest)
        # All volunteers share one member's name, so it does not say which of them belong together.
        member_peers = {peer for member in members - {OPEN_MEMBER} for peer in newest.peers_by_member.get(member, ())}
        initial_base = Base(0, "", run.charter.model.state_digest)
        impact = assess_impact(dataset, trails, newest.rounds, initial_base, member_peers.difference(unaffected))

        warnings += _check_name(impact, trails)
        warnings += _unconfirmed_updates(dataset, trails, newest.end)
        if OPEN_MEMBER in members:
            warnings.append("the records do not link a volunteer's peers, so rounds of a lost state folder are missing")
        for state, history in zip(states, histories, strict=True):
            # The report ends where the newest history does. That is too early if its folder has further record files.
            ends_early = newest.end.round <= history.end.round < last_record(state)
            if ends_early and state in stopped:
                warnings.append(f"the record of round {history.end.round + 1} in {state} is missing or damaged")

        restart = _restart_before(impact, run, states, trails, newest) if impact.affected else None
        return Withdrawal(
            impact=impact,
            last_round=newest.end.round,
            copies=[path for state in states for path in derived_files(state, impact.last_clean.round + 1)],
            erased=[path for state in stopped for path in erase(state, dataset)],
            restart=restart,
            warnings=warnings,
            next_steps=list(_next_steps(dataset, trails)),
        )


def _restart_before(
    impact: Impact, run: Run, states: Sequence[Path], trails: Sequence[Trail], newest: FolderHistory
) -> Restart:
    """Plan a restart from the newest unaffected round that one of the folders can restore."""
    # Round 0 is always possible, because the founders and the bootstrap node keep the initial weights.
    round_number, state = find_restorable(states, impact.last_clean.round) or (0, states[0])
    trainers = {trail.peer for trail in trails if trail.peer is not None and trail.sessions}
    return plan_restart(run, state, round_number, newest, trainers.union(impact.missing_peers))


def _lock_folders(dataset: str, states: Sequence[Path], locks: ExitStack) -> tuple[list[Path], list[str]]:
    """Lock the folders whose peers are stopped, and return them together with any warnings.

    A peer that was restarted without the data set may keep running, so that the report can be repeated.

    Raises:
        StateError: a running peer uses the data set.
    """
    stopped: list[Path] = []
    training: list[Path] = []
    warnings: list[str] = []
    for state in states:
        try:
            locks.enter_context(StateLock(state))
        except StateError as error:
            if not isinstance(error.__context__, BlockingIOError):  # such as a read-only backup
                warnings.append(f"{error}. So nothing is erased for it, and a peer may still train there")
                continue
            sessions = read_sessions(state)
            if (sessions and sessions[-1].uses(dataset)) or is_packed(state, dataset):
                training.append(state)
        else:
            stopped.append(state)
    if training:
        raise StateError(
            f"a peer is running with {dataset!r} in {' and '.join(map(str, training))}, so nothing was erased. "
            "(1) Stop it with Ctrl+C in its terminal, or with `tapestry service remove --keep`; a pause is not enough. "
            "Also stop your own script or cluster job, if it has one. "
            "(2) Remove the data set from the policy, and its files from the data folder. "
            "(3) Type this command again, and then start the peer"
        )
    return stopped, warnings


def _check_name(impact: Impact, trails: Sequence[Trail]) -> list[str]:
    """Check that some session used a data set of this name, which may be mistyped.

    If none did, return a warning when peers without evidence may still have used it, and otherwise raise UsageError.
    """
    if impact.artefacts:
        return []
    known = {artefact.source for trail in trails for session in trail.sessions for artefact in session.data}
    names = ", ".join(sorted(known)) or "none at all"
    cause = f"no peer here has trained on a data set called {impact.dataset!r}; on record: {names}"
    if not impact.contributions:
        raise UsageError(cause)
    return [cause]


def _unconfirmed_updates(dataset: str, trails: Sequence[Trail], end: ChainPosition) -> list[str]:
    """Return a warning if a peer stopped during a round, which the others may have committed with its update."""
    for trail in trails:
        if not trail.updates:
            continue
        entry, decision = trail.updates[-1]
        session = trail.session_at(entry)
        if decision.round > end.round and (session is None or session.uses(dataset)):
            return [
                f"an update for round {decision.round} has left {trail.place}, and that round is not on record here: "
                "repeat this command once the peer has caught up without the data set"
            ]
    return []


def _next_steps(dataset: str, trails: Sequence[Trail]) -> Iterator[str]:
    """Yield an instruction for each peer whose last session still used the data set."""
    for trail in trails:
        if not trail.sessions:
            continue
        used = [artefact for artefact in trail.sessions[-1].data if artefact.source == dataset]
        if not used:
            continue
        step = (
            f"before the peer in {trail.place} starts again, remove {dataset!r} from its policy and its files from the "
            "data folder, unless you have done so. Otherwise it trains on the text again"
        )
        if not used[0].version:  # the peer has not read the text, so it has no digest
            step += ". Your script or cluster job reads the text by itself, so stop it and remove the text there too"
        yield step
