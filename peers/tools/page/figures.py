"""Computes the figures of a run's public page from the sums over its commit records, without any I/O.

A peer's *credit* is its share of the run's tokens (`Sums`). The field names of these types are the keys of the
page's JSON files.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from peers.machine.needs import typical_needs
from peers.machine.quote import Quote, quote_typical_pc
from peers.running.credit.sums import Point, Sums, Totals
from peers.tools.page.pace import planned_rounds
from peers.tools.page.rates import planned_rates
from swarm.chain.held_out import Curve
from swarm.chain.loss_alarms import Alarm
from swarm.chain.verdicts import Standing
from swarm.charter.countries import name_of
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.rules import OPEN_MEMBER, UNNAMED_JURISDICTION
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import DEFAULT_DISK_GB
from swarm.text.escaping import printable

MAX_POINTS = 400
_MAX_LOST_POINTS = 24
MAX_ROLLBACKS = 20
MAX_PEERS = 20_000
"""The list of peers needs a limit, because anybody can make any number of keys."""

State = Literal["waiting", "training", "paused", "finished", "expired"]
STATE_LABELS: dict[State, str] = {
    "waiting": "Waiting for the first round",
    "training": "Training",
    "paused": "Stalled",
    "finished": "Finished",
    "expired": "Ended",
}
RESTING = "Resting"


class Loss(msgspec.Struct, frozen=True):
    """The held-out loss of the state after a round, in nats per token."""

    round: int
    tokens: int
    loss: float


class Rollback(msgspec.Struct, frozen=True):
    """A restart of the run, with what was given up for it."""

    round: int
    """The last round that was kept."""
    tokens: int
    lost_rounds: int
    lost_tokens: int | None
    lost_curve: tuple[Loss, ...]


class Country(msgspec.Struct, frozen=True):
    """The number of peers in a country, and how many of them are training now."""

    code: str
    name: str
    peers: int
    training: int


class Peer(msgspec.Struct, frozen=True):
    """One peer's row in the table of credit."""

    peer: PeerId
    name: str
    country: str
    tokens: int
    rounds: int
    is_training: bool
    is_banned: bool
    checked_tokens: int = 0
    """The tokens from rounds in which the peer had passed its latest spot checks."""
    has_failed: bool = False
    """Whether it has failed its latest spot checks."""
    member: str = ""
    """The member that it trains for, in a run that has several."""


class Machine(msgspec.Struct, frozen=True):
    """The predicted needs of a trainer whose weights stay on its GPU."""

    gpu_bytes: int
    memory_bytes: int
    disk_bytes: int
    link_bps: float
    cpu_memory_bytes: int = 0
    """The memory that a machine without a GPU takes instead."""


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the page shows. `created`, `expires` and `updated` are Unix seconds."""

    run_id: str
    name: str
    parameters: int
    frozen_parameters: int = 0
    """The size of an adapter run's frozen model. `parameters` is then the size of the adapter."""
    origin: str
    is_open: bool
    invite: str | None
    state: State
    round: int
    record: str
    """The hex digest of the last record."""
    tokens: int
    planned_tokens: int | None
    created: int
    expires: int
    updated: int
    loss: float | None
    loss_round: int | None = None
    is_loss_old: bool = False
    """Whether a newer score is overdue or, in a run that is over, whether the model has changed since the score."""
    better: Loss | None = None
    """In a run that is over, an earlier model with a lower loss."""
    alarm: Alarm | None
    """Set while the held-out loss is unusually high."""
    stall: Alarm | None = None
    """Set while the held-out loss has stopped improving."""
    curve: tuple[Loss, ...]
    rollbacks: tuple[Rollback, ...]
    peers: int
    """The number of peers that any record has counted."""
    training: int
    """While the run trains, the number of peers that the last round with updates counted."""
    countries: tuple[Country, ...]
    credit: tuple[Peer, ...]
    """The peers, beginning with the one that has the most tokens."""
    is_audited: bool = False
    """Whether the run makes spot checks of updates."""
    description: str = ""
    contact: str = ""
    install_from: str = ""
    has_text: bool = True
    """Whether the run has a shared corpus, so that peers need no text of their own."""
    needs: Machine | None = None
    costs: Quote | None = None
    """The predicted costs of a typical PC, if the run's rounds follow the clock."""
    may_be_behind: bool = False
    """Whether the run may have later rounds, or have finished. All other figures are then the last known ones."""
    waiting: tuple[str, ...] = ()
    """Sentences on the members or machines that the run is waiting for."""
    proposals: tuple[str, ...] = ()
    """A sentence on each open proposal, if the page's source is a member's."""
    is_resting: bool = False
    """Whether the run is paused because it has trained on its planned tokens."""
    is_blocked: bool = False
    """Whether too few members are online for a round, which is certain even if later rounds may be missing."""
    voters: int = 0
    """The number of machines that vote on the next round, or 0 if that is unknown."""
    planned_rounds: int | None = None
    """The last round, if the plan or a finish names one."""
    remaining_s: int | None = None
    """The time until the plan is complete at the present pace, or None without a plan or a known pace."""
    rates: tuple[tuple[int, float], ...] = ()
    """Pairs of a round and the learning rate that the rules in force plan for it."""

    @property
    def is_over(self) -> bool:
        """Whether the run has finished or expired."""
        return self.state in ("finished", "expired")

    @property
    def state_label(self) -> str:
        """The run's state in the words that all displays use."""
        if self.may_be_behind and not self.is_over and not self.is_blocked:
            return "State unknown"
        return RESTING if self.is_resting else STATE_LABELS[self.state]


def figures_of(
    sums: Sums, rules: Rules, names: Mapping[PeerId, wire.Name], *, state: State, invite: str | None, now_s: float
) -> Figures:
    """Compute the page's figures.

    Args:
        rules: the newest rules, so that a ban counts even before a record contains it.
        names: the names and countries that peers have chosen for themselves.
    """
    charter = rules.charter
    totals = sums.now
    peers = _rank_peers(totals, rules, names, is_running=state == "training")

    curve = _watch_losses(sums.points)
    is_over = state in ("finished", "expired")
    # A score is due in each pass over the fragments, and a slow trainer reports it up to a pass later.
    max_age_rounds = 0 if is_over else 2 * charter.training.fragments

    machine = _predict_machine(charter)
    trainers = sum(1 for peer in peers if peer.is_training)
    return Figures(
        run_id=rules.run_id,
        name=printable(charter.run.name),
        description=charter.run.description,
        contact=charter.run.contact,
        install_from=charter.run.install_from,
        has_text=bool(charter.data.main_corpora),
        needs=machine if charter.model.config_json else None,
        costs=_predict_costs(charter, totals, trainers),
        parameters=charter.model.parameters,
        frozen_parameters=charter.model.adapter.frozen_parameters,
        origin=printable(charter.model.origin),
        is_open=charter.admits_volunteers,
        invite=invite,
        state=state,
        round=totals.round,
        record=totals.digest.hex(),
        tokens=totals.tokens,
        planned_tokens=charter.lr_decay.tokens or None,
        planned_rounds=planned_rounds(rules),
        rates=planned_rates(rules, totals),
        created=charter.run.created,
        expires=charter.run.expires,
        updated=int(now_s),
        loss=round(sums.points[-1].loss, 4) if sums.points else None,
        loss_round=curve.round if sums.points else None,
        is_loss_old=bool(sums.points) and totals.trained_round - curve.round > max_age_rounds,
        better=_find_better(sums.points, curve) if is_over else None,
        alarm=curve.jump,
        stall=curve.stall,
        curve=thin_curve(sums.points, MAX_POINTS),
        rollbacks=_recent_rollbacks(sums),
        peers=len(peers),
        training=trainers,
        countries=_count_countries(peers),
        is_audited=charter.weights.audited,
        credit=tuple(peers[:MAX_PEERS]),
    )


def _recent_rollbacks(sums: Sums) -> tuple[Rollback, ...]:
    return tuple(
        Rollback(
            round=rollback.round,
            tokens=rollback.tokens,
            lost_rounds=rollback.lost_rounds,
            lost_tokens=rollback.lost_tokens,
            lost_curve=thin_curve(rollback.lost_points, _MAX_LOST_POINTS),
        )
        for rollback in sums.rollbacks[-MAX_ROLLBACKS:]
    )


def _watch_losses(points: Sequence[Point]) -> Curve:
    """Return the `Curve` of these losses, which knows of a jump, a stall, or an earlier model that was better."""
    curve = Curve()
    earlier_tokens = 0
    for point in points:
        round_tokens = (point.tokens - earlier_tokens) / (point.round - curve.round)
        curve = curve.with_loss(point.round, point.loss, round_tokens)
        earlier_tokens = point.tokens
    return curve


def _rank_peers(totals: Totals, rules: Rules, names: Mapping[PeerId, wire.Name], *, is_running: bool) -> list[Peer]:
    """Return a row for each peer that has credit, beginning with the most tokens."""
    # A banned peer has lost all its passports. Revoking a single passport is no ban.
    banned_peers = {entry.peer or entry.key for entry in rules.revoked.of_passports if not entry.passport}
    banned_members = {member.name for member in rules.charter.members if rules.revoked.has_member(member)}
    # A lone founder admits volunteers under its own name, which says nothing about whose machines they are.
    has_several_members = len(rules.charter.members) > 1

    peers: list[Peer] = []
    for peer_id in totals.ranking():
        credit = totals.credit[peer_id]
        profile = names.get(peer_id)
        is_banned = peer_id in banned_peers or credit.member in banned_members
        claimed_country = UNNAMED_JURISDICTION if profile is None else profile.country
        peer = Peer(
            peer=peer_id,
            name="" if profile is None or is_banned else profile.name,
            country=credit.country or claimed_country,
            tokens=credit.tokens,
            rounds=credit.rounds,
            is_training=is_running and credit.last_round == totals.trained_round and not is_banned,
            is_banned=is_banned,
            checked_tokens=credit.checked_tokens,
            has_failed=credit.standing is Standing.FAILED,
            member=credit.member if has_several_members and credit.member != OPEN_MEMBER else "",
        )
        peers.append(peer)
    return peers


def _find_better(points: Sequence[Point], curve: Curve) -> Loss | None:
    for point in points:
        if (point.round, point.loss) == curve.better:
            return Loss(*point)
    return None


def _predict_machine(charter: Charter) -> Machine:
    needs = typical_needs(charter, on_accelerator=True)
    text_bytes = min(sum(corpus.bytes for corpus in charter.data.corpora), round(DEFAULT_DISK_GB * 1e9))
    return Machine(
        gpu_bytes=needs.accelerator_bytes,
        memory_bytes=needs.memory_bytes,
        disk_bytes=needs.disk_bytes + text_bytes,
        link_bps=needs.min_link_bps,
        cpu_memory_bytes=typical_needs(charter, on_accelerator=False).memory_bytes,
    )


def _predict_costs(charter: Charter, totals: Totals, trainers: int) -> Quote | None:
    """Return the costs of one more PC, at the run's pace so far."""
    round_s = charter.training.round_seconds
    if not (round_s and charter.model.config_json):
        return None
    if charter.training.min_round_tokens and totals.tokens_per_s:  # the tokens of extended rounds reveal no pace
        return quote_typical_pc(charter, trainers + 1, totals.tokens_per_s)
    round_tokens = totals.tokens / totals.trained_round if totals.trained_round else charter.weights.round_tokens
    return quote_typical_pc(charter, trainers + 1, round_tokens / round_s)


def thin_curve(points: Sequence[Point], max_points: int) -> tuple[Loss, ...]:
    """Reduce a curve to its two ends and the lowest and highest loss of each stretch, so that no spike is lost."""
    if len(points) > max_points:
        stretch_count = max_points // 2 - 1  # two points for each stretch, and two for the ends
        stretch_length = math.ceil(len(points) / stretch_count)
        kept = {points[0], points[-1]}
        for start in range(0, len(points), stretch_length):
            stretch = points[start : start + stretch_length]
            kept.add(min(stretch, key=lambda point: point.loss))
            kept.add(max(stretch, key=lambda point: point.loss))
        points = sorted(kept)
    return tuple(Loss(point.round, point.tokens, round(point.loss, 4)) for point in points)


def _count_countries(peers: Sequence[Peer]) -> tuple[Country, ...]:
    """Count the peers by country. The largest come first, and peers without a country last."""
    counts = Counter(peer.country for peer in peers)
    training = Counter(peer.country for peer in peers if peer.is_training)
    countries = [Country(code, name_of(code), count, training[code]) for code, count in counts.items()]
    countries.sort(key=lambda country: (country.code == UNNAMED_JURISDICTION, -country.peers, country.name))
    return tuple(countries)
