"""Folds observations of a swarm (`seen.py`) into facts, from which `view.py` makes the tables for all displays.

An *observation* is one piece of news, such as a line of a peer's event log or a verified commit record. The *facts* are
the summary of all observations so far, by peer and by round:

    facts = apply(facts, observation)

`apply` is pure, and the order of the observations does not matter. To achieve that, the later of two statements about
the same thing wins, with ties broken by content. Counts add up, and the known parts of a round stay known. Only the
oldest rounds are forgotten. Nothing is judged, verified or fetched here.
"""

import math
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.telemetry import waiting, warnings
from swarm.telemetry.history import History
from swarm.telemetry.seen import (
    Absence,
    Announced,
    ChainSwitch,
    LoggedEvent,
    PeerSummary,
    Recipient,
    RecordSeen,
    Remark,
    RoundFigures,
    RunSeen,
    ScoreboardSeen,
    Seen,
    Vanished,
)

KEPT_ROUNDS = 240
KEPT_PEERS = 4096
AWAITED = "awaited"
"""The subject of the remark on absent members and open proposals."""
VOTERS = "voters"
"""The subject of the warning that only one peer votes."""

_content_key = msgspec.json.Encoder(order="deterministic").encode
"""A sort key that depends only on a value's content."""


class TimedValue(msgspec.Struct, frozen=True):
    """A value, and the time at which it was true."""

    at: float
    value: object


class PeerFacts(msgspec.Struct, frozen=True):
    """What is known about one peer: the latest value of every field, and counts of events in its own log."""

    seen_at: float = 0.0
    latest: dict[str, TimedValue] = {}
    """The latest value of each field.

    The fields are region, member, phase, round, tokens_per_s, loss, held_out, isolation, reach, bytes_by_kind, links,
    epsilon, delta, is_auxiliary and committed_at, and with the prefix "reported_", the counts that the peer reports to
    an observer. The fields has_trained and has_assisted are only ever set to True.
    """
    refused: int = 0
    """The number of `FrameRefused` events. `denied` counts `UpdateDenied`, and `aborted` counts `RoundAborted`."""
    denied: int = 0
    aborted: int = 0
    lost: int = 0
    """How often this peer has lost another one during a round."""
    vanished_at: float = 0.0


class RoundFacts(msgspec.Struct, frozen=True):
    """What is known about one round, which may be committed or still open."""

    record: RecordSeen | None = None
    """The verified record."""
    peers: tuple[str, ...] = ()
    """The roster according to a log, for use as long as there is no record."""
    contributors: tuple[str, ...] = ()
    voters: int = 0
    attempt: int = 0
    digests: dict[str, float] = {}
    """The state digests that logs report, each with the time of its first report."""
    accepting: float | None = None
    """The weight of the votes for a model that the members rejected. `rejecting` has that of the votes against it."""
    rejecting: float | None = None
    figures: dict[str, RoundFigures] = {}
    """Each peer's own figures for the round, such as its timings and its loss."""
    is_empty: bool = False
    """Whether a log reports a record without updates."""


class RollbackReport(NamedTuple):
    """A peer's report that the founders have rolled the run back. Of two reports, the earlier one is smaller."""

    at: float
    target_round: int


class Facts(msgspec.Struct, frozen=True):
    """Everything that is known about a run."""

    run: RunSeen | None = None
    peers: dict[str, PeerFacts] = {}
    rounds: dict[int, RoundFacts] = {}
    remarks: dict[str, Remark] = {}
    fork_rounds: dict[int, int] = {}
    """For each fork that the observer has switched to, by its number, the last round shared with the previous chain."""
    rollbacks: dict[int, RollbackReport] = {}
    """The first report of each rollback, by its serial number (term)."""
    scoreboard: ScoreboardSeen | None = None
    absence: Absence | None = None
    history: History = History()
    """The peers' figures over the whole run, of which `rounds` has only the end."""


def apply(facts: Facts, seen: Seen) -> Facts:
    """Return the facts after one more observation."""
    match seen:
        case RunSeen():
            newest_run = max(facts.run or seen, seen, key=lambda run: (run.at, _content_key(run)))
            return replace(facts, run=newest_run)
        case LoggedEvent():
            return _apply_event(facts, seen)
        case Announced():
            return _apply_announcement(facts, seen)
        case Vanished():
            return _apply_vanishing(facts, seen)
        case Absence():
            newest_absence = max(facts.absence or seen, seen, key=lambda absence: (absence.at, _content_key(absence)))
            return replace(facts, absence=newest_absence)
        case RecordSeen():
            return _apply_record(facts, seen)
        case ChainSwitch():
            return replace(facts, fork_rounds=facts.fork_rounds | {seen.chain: seen.round})
        case PeerSummary():
            return _apply_summary(facts, seen)
        case ScoreboardSeen():
            newest_board = max(facts.scoreboard or seen, seen, key=lambda board: (board.at, _content_key(board)))
            return replace(facts, scoreboard=newest_board)
        case Remark():
            previous = facts.remarks.get(seen.subject, seen)
            newest_remark = max(previous, seen, key=lambda remark: (remark.at, remark.text))
            return replace(facts, remarks=facts.remarks | {seen.subject: newest_remark})


def _apply_announcement(facts: Facts, announced: Announced) -> Facts:
    if announced.phase in ("training", "ready"):
        facts = _update_peer(facts, announced.peer, announced.at, has_trained=True)
    elif announced.phase == "auxiliary":
        facts = _update_peer(facts, announced.peer, announced.at, has_assisted=True)
    # An announcement's fields have the same names as a peer's, and include `peer` and `at`.
    return _update_peer(facts, **msgspec.structs.asdict(announced))


def _apply_vanishing(facts: Facts, vanished: Vanished) -> Facts:
    facts = _update_peer(facts, vanished.peer, 0.0)  # this is no sign of life, so it must not count as one
    known = facts.peers.get(vanished.peer)
    if known is None:  # there are too many peers already
        return facts
    updated = replace(known, vanished_at=max(known.vanished_at, vanished.at))
    return replace(facts, peers=facts.peers | {vanished.peer: updated})


def _apply_record(facts: Facts, record: RecordSeen) -> Facts:
    known = facts.rounds.get(record.round, RoundFacts())
    newest = max(known.record or record, record, key=lambda decided: (decided.chain, _content_key(decided)))
    facts = _set_round(facts, record.round, replace(known, record=newest))
    for participant in record.participants:  # a record has no time, so any other statement about the peer wins
        role = {"has_trained": True} if participant.tokens else {"has_assisted": True}
        facts = _update_peer(facts, participant.peer, 0.0, region=participant.region, member=participant.member, **role)
    return facts


def _apply_event(facts: Facts, logged: LoggedEvent) -> Facts:
    at = logged.at
    peer = logged.peer
    event = logged.event
    remark = _remark_for(logged)
    if isinstance(event, events.RunHalted):
        facts = _update_peer(facts, peer, at, phase="halted", tokens_per_s=0.0)
    elif isinstance(event, events.HaltEnded):
        facts = _update_peer(facts, peer, at, phase="training")
    elif isinstance(event, events.MembersAwaited):
        facts = apply(facts, Absence(at=at, members=event.absent, pauses=event.pauses))
    if remark is not None:
        return apply(facts, remark)

    match event:
        # The peer's own state.
        case events.NodeStarted():
            facts = apply(facts, Remark(subject=AWAITED, at=at, text=""))  # a new node reports only what it awaits
            facts = apply(facts, Absence(at=at, members=(), pauses=False))
            facts = _update_peer(facts, peer, at, region=event.region, member=event.member)
            return _update_peer(facts, peer, at, phase="joining", is_auxiliary=event.is_auxiliary)
        case events.Reachable():
            return _update_peer(facts, peer, at, reach=event.how)
        case events.TrainerReady():
            return _update_peer(facts, peer, at, isolation=event.isolation, phase="training", has_trained=True)
        case events.TrainingProgress():
            return _update_peer(facts, peer, at, loss=finite(event.loss), tokens_per_s=event.tokens_per_s)
        case events.PrivacySpent():
            return _update_peer(facts, peer, at, epsilon=event.epsilon, delta=event.delta)
        case events.StateReady():
            return _update_peer(facts, peer, at, round=event.round)
        case events.CaughtUp():
            return _update_peer(facts, peer, at, round=event.to_round)
        case events.NodeStopped():
            return _update_peer(facts, peer, at, phase="stopped", tokens_per_s=0.0)

        # The course of a round.
        case events.UpdateReady():
            figures = RoundFigures(at=at, loss=finite(event.loss), tokens=event.tokens)
            facts = _merge_figures(facts, event.round, peer, figures)
            return _update_peer(facts, peer, at, loss=finite(event.loss), phase="ready")
        case events.AttemptStarted():
            return _merge_round(facts, event.round, attempt=event.attempt)
        case events.RosterReady():
            return _merge_figures(facts, event.round, peer, RoundFigures(at=at, form_s=event.form_s))
        case events.Reduced():
            return _merge_figures(facts, event.round, peer, RoundFigures(at=at, reduce_s=event.reduce_s))
        case events.RoundCommitted() | events.RoundRejected():
            return _apply_commit(facts, peer, at, event)
        case events.RoundEmpty():
            facts = _merge_round(facts, event.round, peers=event.peers, attempt=event.attempt, is_empty=True)
            facts = _merge_figures(facts, event.round, peer, RoundFigures(at=at, committed=True))
            return _update_peer(facts, peer, at, round=event.round)
        case events.HeldOutLoss():
            if event.round:
                facts = _merge_figures(facts, event.round, peer, RoundFigures(at=at, held_out=event.loss))
            return _update_peer(facts, peer, at, held_out=event.loss, held_out_round=event.round)
        case events.BytesOut():
            links = tuple(Recipient(peer=link.peer, region=link.region, bytes=link.bytes) for link in event.sent_to)
            facts = _update_peer(facts, peer, at, bytes_by_kind=event.by_kind, links=links)
            figures = RoundFigures(at=at, inside_bytes=event.inside_bytes, across_bytes=event.across_bytes)
            return _merge_figures(facts, event.round, peer, figures) if links else facts
        case events.RolledBack():
            report = RollbackReport(at, event.round)
            first_report = min(report, facts.rollbacks.get(event.term, report))
            return _update_peer(replace(facts, rollbacks=facts.rollbacks | {event.term: first_report}), peer, at)

        # Problems that are counted.
        case events.FrameRefused():
            return _increment(facts, peer, at, "refused")
        case events.UpdateDenied():
            return _increment(facts, peer, at, "denied")
        case events.RoundAborted():
            return _increment(facts, peer, at, "aborted")
        case events.PeerLost() if event.peer != peer:
            return _increment(facts, peer, at, "lost")

        case _:  # any other event still shows that the peer is alive
            return _update_peer(facts, peer, at)


def _remark_for(logged: LoggedEvent) -> Remark | None:
    """Return the warning that an event raises or withdraws, or None if it is not that kind of event.

    A remark replaces the previous one with the same subject, so one with an empty text withdraws the warning.
    """
    event = logged.event
    match event:
        case events.VotersChanged():
            subject = VOTERS
            text = warnings.one_voter(event.voters[0]) if len(event.voters) == 1 else ""
        case events.MembersAwaited():
            subject = AWAITED
            text = "\n".join(waiting.describe_awaited(event))
        case events.HardwareFault():
            subject = f"hardware {event.peer}"
            text = warnings.hardware_fault(event.peer, event.reason, event.round, event.is_repaired)
        case events.LossJumped():
            subject = "held-out loss"
            text = warnings.loss_jumped(event.good_round, event.good_loss, event.round, event.loss)
        case events.LossStalled():
            subject = "held-out loss"
            text = warnings.loss_stalled(event.good_round, event.good_loss, event.round, event.loss)
        case events.LossRecovered():
            subject = "held-out loss"
            text = ""
        case events.RunHalted():
            subject = f"halt {logged.peer}"
            text = warnings.halted(event.round, event.reason, event.evidence)
        case events.HaltEnded():
            subject = f"halt {logged.peer}"
            text = ""
        case events.EvidenceKept():
            subject = f"evidence {logged.peer}"
            text = warnings.evidence_kept(event.reason, event.evidence)
        case events.OwnerRefused():
            subject = f"owner {event.peer}"
            text = warnings.owner_refused(event.peer, event.reason, event.round)
        case events.OwnerBarred():
            subject = f"owner {event.peer}"
            text = warnings.owner_barred(event.peer)
        case events.AuditVerdict():
            subject = f"audits {event.peer}"
            text = "" if event.has_passed else warnings.failed_spot_checks(event.peer)
        case events.TooSlow():
            subject = f"slow {logged.peer}"
            text = warnings.too_slow(f"…{logged.peer[-8:]}", event.step_s, event.limit_s)
        case _:
            return None
    return Remark(subject=subject, at=logged.at, text=text)


def _apply_commit(facts: Facts, peer: str, at: float, event: events.RoundCommitted | events.RoundRejected) -> Facts:
    known = facts.rounds.get(event.round, RoundFacts())
    first_reported_at = min(at, known.digests.get(event.state_digest, at))
    digests = known.digests | {event.state_digest: first_reported_at}
    facts = _set_round(facts, event.round, replace(known, digests=digests))

    facts = _merge_round(facts, event.round, peers=event.peers, attempt=event.attempt)
    if isinstance(event, events.RoundCommitted):
        facts = _merge_round(facts, event.round, contributors=event.trained, voters=event.voters)
    else:
        facts = _merge_round(facts, event.round, accepting=event.accepting, rejecting=event.rejecting)
    facts = _merge_figures(facts, event.round, peer, RoundFigures(at=at, committed=True, seconds=event.seconds))
    return _update_peer(facts, peer, at, round=event.round, phase="training", committed_at=at)


def _apply_summary(facts: Facts, summary: PeerSummary) -> Facts:
    facts = _update_peer(
        facts,
        summary.peer,
        summary.at,
        round=summary.round,
        isolation=summary.isolation,
        tokens_per_s=summary.tokens_per_s,
        bytes_by_kind=summary.bytes_by_kind,
        reported_refused=summary.refused,
        reported_denied=summary.denied,
        reported_aborted=summary.aborted,
        reported_lost=summary.lost,
    )
    # A figure that the summary leaves out must not erase one that is known from elsewhere.
    optional = {
        "reach": summary.reach,
        "loss": summary.loss,
        "links": summary.links,
        "committed_at": summary.committed_at,
    }
    present = {name: value for name, value in optional.items() if value}
    facts = _update_peer(facts, summary.peer, summary.at, **present)
    if summary.epsilon is not None:
        facts = _update_peer(facts, summary.peer, summary.at, epsilon=summary.epsilon, delta=summary.delta)
    for number, figures in summary.rounds.items():
        facts = _merge_figures(facts, number, summary.peer, figures)
    return facts


def _update_peer(facts: Facts, peer: str, at: float, **fields: object) -> Facts:
    """Note that a peer was seen at `at`, and set those of the fields that have no later value."""
    if peer not in facts.peers and len(facts.peers) >= KEPT_PEERS:
        return facts
    known = facts.peers.get(peer, PeerFacts())
    latest = known.latest
    for name, value in fields.items():
        old = latest.get(name)
        # Of two values from the same instant the larger content wins, so that their order does not matter.
        if old is None or at > old.at or (at == old.at and _content_key(value) > _content_key(old.value)):
            latest = latest | {name: TimedValue(at, value)}
    updated = replace(known, seen_at=max(known.seen_at, at), latest=latest)
    return replace(facts, peers=facts.peers | {peer: updated})


def _increment(facts: Facts, peer: str, at: float, counter: Literal["refused", "denied", "aborted", "lost"]) -> Facts:
    facts = _update_peer(facts, peer, at)
    known = facts.peers.get(peer)
    if known is None:  # there are too many peers already
        return facts
    updated = replace(known, **{counter: getattr(known, counter) + 1})
    return replace(facts, peers=facts.peers | {peer: updated})


def _merge_round(facts: Facts, number: int, **fields: object) -> Facts:
    """Keep the larger value in each of these fields of a round, so that the order of reports does not matter."""
    known = facts.rounds.get(number, RoundFacts())
    merged = {name: _larger(getattr(known, name), value) for name, value in fields.items()}
    return _set_round(facts, number, replace(known, **merged))


def _merge_figures(facts: Facts, number: int, peer: str, figures: RoundFigures) -> Facts:
    """Merge a peer's figures into a round, and into the history."""
    known = facts.rounds.get(number, RoundFacts())
    merged = _combine_figures(known.figures.get(peer), figures)
    facts = _set_round(facts, number, replace(known, figures=known.figures | {peer: merged}))

    # The history may still have a round that has been forgotten above, so it merges by itself.
    in_history = _combine_figures(facts.history.rounds.get(number, {}).get(peer), figures)
    facts = replace(facts, history=facts.history.with_figures(number, peer, in_history))
    return _update_peer(facts, peer, figures.at)


def _combine_figures(old: RoundFigures | None, new: RoundFigures) -> RoundFigures:
    """Combine two reports of a peer on one round. Known values stay known, and of two values the larger wins."""
    if old is None or old == new:
        return new
    fields = {name: _larger(getattr(old, name), getattr(new, name)) for name in RoundFigures.__struct_fields__}
    # Their time is that of the commit, and until then that of their newest value.
    commit_times = [version.at for version in (old, new) if version.committed]
    if commit_times:
        fields["at"] = min(commit_times)
    return replace(new, **fields)


def _set_round(facts: Facts, number: int, round_facts: RoundFacts) -> Facts:
    """Store a round, and forget the one with the lowest number if there are too many."""
    rounds: dict[int, RoundFacts] = facts.rounds | {number: round_facts}
    if len(rounds) > KEPT_ROUNDS:
        del rounds[min(rounds)]
    return replace(facts, rounds=rounds)


def record_of(facts: Facts, number: int) -> RecordSeen | None:
    """Return the record of a round, or None if there is none or the observer has left its chain before that round."""
    record = facts.rounds[number].record
    if record is None:
        return None
    is_void = any(chain > record.chain and number > last_shared for chain, last_shared in facts.fork_rounds.items())
    return None if is_void else record


def reported_digests(facts: Facts, number: int) -> set[str]:
    """Return the state digests that logs report for a round, except those that a rollback has taken back."""
    rollback_times = [report.at for report in facts.rollbacks.values() if report.target_round < number]
    valid_since = max(rollback_times, default=-math.inf)
    return {digest for digest, at in facts.rounds[number].digests.items() if at >= valid_since}


def value_of[T, D](peer: PeerFacts, name: str, kind: type[T], default: D) -> T | D:
    """Return a field of a peer, or `default` if it is unknown or not of the type `kind`."""
    stamp = peer.latest.get(name)
    return stamp.value if stamp is not None and isinstance(stamp.value, kind) else default


def finite(number: float | None) -> float | None:
    """Return the number if it is finite, and otherwise None. Events report an unknown loss as NaN."""
    return number if number is not None and math.isfinite(number) else None


def _larger[T](first: T | None, second: T | None) -> T | None:
    """Return the larger of two values, where any value is larger than None."""
    if first is None:
        return second
    if second is None:
        return first
    return max(first, second)  # pyright: ignore[reportArgumentType]  # both have the same comparable type
