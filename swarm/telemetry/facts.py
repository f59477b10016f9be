"""Folds everything that was seen into facts. Dashboard, terminal, metrics and peers' own summaries read the view of
them (`view.py`).

    facts = apply(facts, seen)

Pure; the order does not matter. Of two statements about one thing the later one holds, ties broken by content. Counts
add up. Known parts of a round stay known. The oldest rounds are forgotten. Does not judge, verify or fetch.
"""

import math
from typing import Literal, TypeVar

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.telemetry import warnings
from swarm.telemetry.seen import Announced, Decided, Logged, Parted, Recipient, Remark, RoundPart, RunSeen, Seen, Told

KEPT_ROUNDS = 240
KEPT_PEERS = 4096

T = TypeVar("T")
D = TypeVar("D")
_content = msgspec.json.Encoder(order="deterministic").encode
"""A sort key that depends on the value only."""


class Stamp(msgspec.Struct, frozen=True):
    """A value, and the time at which it was true."""

    at: float
    value: object


class PeerFacts(msgspec.Struct, frozen=True):
    """One peer: the latest value of every field, and counts from its own log."""

    seen_at: float = 0.0
    latest: dict[str, Stamp] = {}
    """By field: region, member, phase, round, tokens_per_s, loss, held_out, isolation, reach, bytes_by_kind, links,
    epsilon, delta, is_auxiliary, and the counts that the peer itself reports."""
    refused: int = 0
    denied: int = 0
    aborted: int = 0
    lost: int = 0
    """Times that this peer lost another one during a round."""


class RoundFacts(msgspec.Struct, frozen=True):
    """One round, committed or open."""

    decided: Decided | None = None
    """The verified record."""
    peers: tuple[str, ...] = ()
    """The roster from a log, as long as there is no record."""
    contributors: tuple[str, ...] = ()
    voters: int = 0
    attempt: int = 0
    digests: dict[str, float] = {}
    """State digests that logs report, each with the time of its first report."""
    accepting: float | None = None
    """Voices for a candidate base that the members rejected; `rejecting` has those against it."""
    rejecting: float | None = None
    parts: dict[str, RoundPart] = {}
    is_empty: bool = False
    """Whether a log reports a record without updates."""


class Facts(msgspec.Struct, frozen=True):
    """All facts about a run."""

    run: RunSeen | None = None
    peers: dict[str, PeerFacts] = {}
    rounds: dict[int, RoundFacts] = {}
    remarks: dict[str, Remark] = {}
    parted: dict[int, int] = {}
    """For each chain, the last round that it shares with the chain followed before it."""
    rollbacks: dict[int, tuple[float, int]] = {}
    """By term: the time of the first report in a log, and the round that the run went back to."""


def apply(facts: Facts, seen: Seen) -> Facts:
    """The facts after one more input."""
    match seen:
        case RunSeen():
            newest = seen if facts.run is None else max(facts.run, seen, key=lambda each: (each.at, _content(each)))
            return replace(facts, run=newest)
        case Logged():
            return _logged(facts, seen)
        case Announced():
            return _with_peer(facts, **msgspec.structs.asdict(seen))
        case Decided():
            known = facts.rounds.get(seen.round, RoundFacts())
            best = max(known.decided or seen, seen, key=lambda each: (each.chain, _content(each)))
            facts = _with_round(facts, seen.round, replace(known, decided=best))
            for participant in seen.participants:  # a record's seats never expire, but any newer statement wins
                facts = _with_peer(facts, participant.peer, 0.0, region=participant.region, member=participant.member)
            return facts
        case Parted():
            return replace(facts, parted=facts.parted | {seen.chain: seen.round})
        case Told():
            return _told(facts, seen)
        case Remark():
            best_remark = max(facts.remarks.get(seen.subject, seen), seen, key=lambda each: (each.at, each.text))
            return replace(facts, remarks=facts.remarks | {seen.subject: best_remark})


def _logged(facts: Facts, seen: Logged) -> Facts:
    at, peer, event = seen.at, seen.peer, seen.event
    match event:
        case events.NodeStarted():
            facts = _with_peer(facts, peer, at, region=event.region, member=event.member)
            return _with_peer(facts, peer, at, phase="joining", is_auxiliary=event.is_auxiliary)
        case events.Reachable():
            return _with_peer(facts, peer, at, reach=event.how)
        case events.TrainerReady():
            return _with_peer(facts, peer, at, isolation=event.isolation, phase="training")
        case events.TrainingProgress():
            return _with_peer(facts, peer, at, loss=finite(event.loss), tokens_per_s=event.tokens_per_s)
        case events.UpdateReady():
            facts = _with_part(facts, event.round, peer, RoundPart(at=at, loss=finite(event.loss), tokens=event.tokens))
            return _with_peer(facts, peer, at, loss=finite(event.loss), phase="ready")
        case events.HeldOutLoss():
            if event.round:
                facts = _with_part(facts, event.round, peer, RoundPart(at=at, held_out=event.loss))
            return _with_peer(facts, peer, at, held_out=event.loss, held_out_round=event.round)
        case events.PrivacySpent():
            return _with_peer(facts, peer, at, epsilon=event.epsilon, delta=event.delta)
        case events.AttemptStarted():
            return _raised(facts, event.round, attempt=event.attempt)
        case events.RosterReady():
            return _with_part(facts, event.round, peer, RoundPart(at=at, form_s=event.form_s))
        case events.Reduced():
            return _with_part(facts, event.round, peer, RoundPart(at=at, reduce_s=event.reduce_s))
        case events.RoundCommitted() | events.RoundRejected():
            known = facts.rounds.get(event.round, RoundFacts())
            first = {event.state_digest: min(at, known.digests.get(event.state_digest, at))}
            facts = _with_round(facts, event.round, replace(known, digests=known.digests | first))
            facts = _raised(facts, event.round, peers=event.peers, attempt=event.attempt)
            if isinstance(event, events.RoundCommitted):
                facts = _raised(facts, event.round, contributors=event.trained, voters=event.voters)
            else:
                facts = _raised(facts, event.round, accepting=event.accepting, rejecting=event.rejecting)
            facts = _with_part(facts, event.round, peer, RoundPart(at=at, committed=True, seconds=event.seconds))
            return _with_peer(facts, peer, at, round=event.round, phase="training")
        case events.RolledBack():
            rollback = min((at, event.round), facts.rollbacks.get(event.term, (at, event.round)))
            return _with_peer(replace(facts, rollbacks=facts.rollbacks | {event.term: rollback}), peer, at)
        case events.StateReady():
            return _with_peer(facts, peer, at, round=event.round)
        case events.CaughtUp():
            return _with_peer(facts, peer, at, round=event.to_round)
        case events.BytesOut():
            links = tuple(Recipient(peer=each.peer, region=each.region, bytes=each.bytes) for each in event.sent_to)
            facts = _with_peer(facts, peer, at, bytes_by_kind=event.by_kind, links=links)
            part = RoundPart(at=at, inside_bytes=event.inside_bytes, across_bytes=event.across_bytes)
            return _with_part(facts, event.round, peer, part) if links else facts
        case events.FrameRefused():
            return _counted(facts, peer, at, "refused")
        case events.RoundEmpty():
            facts = _raised(facts, event.round, peers=event.peers, attempt=event.attempt, is_empty=True)
            facts = _with_part(facts, event.round, peer, RoundPart(at=at, committed=True))
            return _with_peer(facts, peer, at, round=event.round)
        case events.VotersChanged():
            text = warnings.one_voter(event.voters[0]) if len(event.voters) == 1 else ""
            return apply(facts, Remark(subject="voters", at=at, text=text))
        case events.HardwareFault():
            text = warnings.hardware_fault(event.peer, event.reason, event.round, event.is_repaired)
            return apply(facts, Remark(subject=f"hardware {event.peer}", at=at, text=text))
        case events.LossJumped() | events.LossStalled():
            words = warnings.loss_jumped if isinstance(event, events.LossJumped) else warnings.loss_stalled
            text = words(event.good_round, event.good_loss, event.round, event.loss)
            return apply(facts, Remark(subject="held-out loss", at=at, text=text))
        case events.LossRecovered():
            return apply(facts, Remark(subject="held-out loss", at=at, text=""))
        case events.OwnerRefused():
            text = warnings.owner_refused(event.peer, event.reason, event.round)
            return apply(facts, Remark(subject=f"owner {event.peer}", at=at, text=text))
        case events.OwnerBarred():
            return apply(facts, Remark(subject=f"owner {event.peer}", at=at, text=warnings.owner_barred(event.peer)))
        case events.AuditVerdict():
            text = "" if event.has_passed else warnings.failed_spot_checks(event.peer)
            return apply(facts, Remark(subject=f"audits {event.peer}", at=at, text=text))
        case events.TooSlow():
            text = warnings.too_slow(f"…{peer[-8:]}", event.step_s, event.limit_s)
            return apply(facts, Remark(subject=f"slow {peer}", at=at, text=text))
        case events.UpdateDenied():
            return _counted(facts, peer, at, "denied")
        case events.RoundAborted():
            return _counted(facts, peer, at, "aborted")
        case events.PeerLost() if event.peer != peer:
            return _counted(facts, peer, at, "lost")
        case events.NodeStopped():
            return _with_peer(facts, peer, at, phase="stopped", tokens_per_s=0.0)
        case _:
            return _with_peer(facts, peer, at)


def _raised(facts: Facts, number: int, **fields: object) -> Facts:
    """Keeps the larger value in each of these fields of a round, so that the order of reports does not matter."""
    known = facts.rounds.get(number, RoundFacts())
    larger = {name: _larger(getattr(known, name), value) for name, value in fields.items()}
    return _with_round(facts, number, replace(known, **larger))


def _told(facts: Facts, seen: Told) -> Facts:
    facts = _with_peer(
        facts,
        seen.peer,
        seen.at,
        round=seen.round,
        isolation=seen.isolation,
        tokens_per_s=seen.tokens_per_s,
        bytes_by_kind=seen.bytes_by_kind,
        told_refused=seen.refused,
        told_denied=seen.denied,
        told_aborted=seen.aborted,
        told_lost=seen.lost,
    )
    optional = {"reach": seen.reach, "loss": seen.loss, "links": seen.links}
    facts = _with_peer(facts, seen.peer, seen.at, **{name: value for name, value in optional.items() if value})
    if seen.epsilon is not None:
        facts = _with_peer(facts, seen.peer, seen.at, epsilon=seen.epsilon, delta=seen.delta)
    for number, part in seen.rounds.items():
        facts = _with_part(facts, number, seen.peer, part)
    return facts


def _with_peer(facts: Facts, peer: str, at: float, **fields: object) -> Facts:
    """Keeps the latest value of each field. Of two at the same instant the larger in content wins, whatever their
    order."""
    if peer not in facts.peers and len(facts.peers) >= KEPT_PEERS:
        return facts
    known = facts.peers.get(peer, PeerFacts())
    latest = known.latest
    for name, value in fields.items():
        old = latest.get(name)
        if old is None or at > old.at or (at == old.at and _content(value) > _content(old.value)):
            latest = latest | {name: Stamp(at, value)}
    return replace(facts, peers=facts.peers | {peer: replace(known, seen_at=max(known.seen_at, at), latest=latest)})


def _counted(facts: Facts, peer: str, at: float, count: Literal["refused", "denied", "aborted", "lost"]) -> Facts:
    facts = _with_peer(facts, peer, at)
    known = facts.peers.get(peer)
    if known is None:
        return facts
    return replace(facts, peers=facts.peers | {peer: replace(known, **{count: getattr(known, count) + 1})})


def _with_part(facts: Facts, number: int, peer: str, part: RoundPart) -> Facts:
    """Merges a peer's part of a round: known values stay known, and of two values the larger wins."""
    known = facts.rounds.get(number, RoundFacts())
    before = known.parts.get(peer, part)
    # The time of a part is that of its commit; until then, that of its newest value.
    commits = [each.at for each in (before, part) if each.committed]
    larger = {name: _larger(getattr(before, name), getattr(part, name)) for name in RoundPart.__struct_fields__}
    merged = replace(part, **larger | {"at": min(commits, default=larger["at"])})
    facts = _with_round(facts, number, replace(known, parts=known.parts | {peer: merged}))
    return _with_peer(facts, peer, part.at)


def _with_round(facts: Facts, number: int, round_facts: RoundFacts) -> Facts:
    """Adds a round, and forgets the one with the lowest number if there are too many."""
    rounds: dict[int, RoundFacts] = facts.rounds | {number: round_facts}
    if len(rounds) > KEPT_ROUNDS:
        del rounds[min(rounds)]
    return replace(facts, rounds=rounds)


def record_of(facts: Facts, number: int) -> Decided | None:
    """The record of a round; None if there is none, or if its chain was left before this round."""
    known = facts.rounds[number].decided
    if known is None or any(chain > known.chain and number > last for chain, last in facts.parted.items()):
        return None
    return known


def reported_digests(facts: Facts, number: int) -> set[str]:
    """The state digests of a round in logs, without those that a rollback has taken back."""
    since = max((at for at, last in facts.rollbacks.values() if last < number), default=-math.inf)
    return {digest for digest, at in facts.rounds[number].digests.items() if at >= since}


def value_of(peer: PeerFacts, name: str, kind: type[T], default: D) -> T | D:
    """A field of a peer, or `default` where it is not known."""
    stamp = peer.latest.get(name)
    return stamp.value if stamp is not None and isinstance(stamp.value, kind) else default


def finite(number: float | None) -> float | None:
    """The number if it is finite, else None: an unknown loss is a NaN."""
    return number if number is not None and math.isfinite(number) else None


def _larger(one: T | None, other: T | None) -> T | None:
    if one is None or other is None:
        return other if one is None else one
    return max(one, other)  # pyright: ignore[reportArgumentType]  # numbers both
