"""The figures of the page, as its JSON files have them. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup
from peers.tools.page.sums import Credit, Point, Sums
from swarm.chain.held_out import Curve, Jump
from swarm.chain.participant import Standing
from swarm.charter.countries import name_of
from swarm.charter.epochs import Rules
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import DEFAULT_DISK_GB
from swarm.text.escaping import printable

MAX_POINTS = 400
MAX_ROLLBACKS = 20
MAX_PEERS = 20_000
"""Keys are free, so the list of peers has an end."""

State = Literal["waiting", "training", "paused", "finished", "expired"]


class Loss(msgspec.Struct, frozen=True):
    """The held-out loss of the state after a round, in nats a token."""

    round: int
    tokens: int
    loss: float


class Rollback(msgspec.Struct, frozen=True):
    round: int
    """The last round that stayed."""
    tokens: int
    lost_rounds: int
    lost_tokens: int | None
    lost_curve: tuple[Loss, ...]


class Country(msgspec.Struct, frozen=True):
    code: str
    name: str
    peers: int
    training: int


class Peer(msgspec.Struct, frozen=True):
    peer: PeerId
    name: str
    country: str
    tokens: int
    rounds: int
    is_training: bool
    is_banned: bool
    checked_tokens: int = 0
    """Those of rounds in which it had passed its latest audits."""
    has_failed: bool = False


class Machine(msgspec.Struct, frozen=True):
    """The predicted needs of a trainer whose weights stay on its GPU."""

    gpu_bytes: int
    memory_bytes: int
    disk_bytes: int
    link_bps: float


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    run_id: str
    name: str
    parameters: int
    frozen_parameters: int = 0
    """In an adapter run; `parameters` are then the adapter's."""
    origin: str
    is_open: bool
    invite: str | None
    state: State
    round: int
    record: str
    """Hex digest of the last record."""
    tokens: int
    planned_tokens: int | None
    created: int
    expires: int
    updated: int
    """These three are Unix seconds."""
    loss: float | None
    loss_round: int | None = None
    is_loss_old: bool = False
    """Whether a newer score is overdue. In a run that is over: whether the model has changed since."""
    better: Loss | None = None
    """In a run that is over, an earlier model with a lower loss."""
    alarm: Jump | None
    stall: Jump | None = None
    curve: tuple[Loss, ...]
    rollbacks: tuple[Rollback, ...]
    peers: int
    """Peers that a record has counted."""
    training: int
    """Peers that the last round of updates counted, while the run trains."""
    countries: tuple[Country, ...]
    credit: tuple[Peer, ...]
    """The most tokens first."""
    is_audited: bool = False
    description: str = ""
    contact: str = ""
    install_from: str = ""
    has_text: bool = True
    needs: Machine | None = None
    may_be_behind: bool = False
    """Whether the run may have later rounds, or have finished. All other figures are then the last known ones."""

    @property
    def is_over(self) -> bool:
        return self.state in ("finished", "expired")


def figures_of(
    sums: Sums, rules: Rules, names: Mapping[PeerId, wire.Name], *, state: State, invite: str | None, now_s: float
) -> Figures:
    """`rules` are the newest ones, so that a ban counts before a record has it."""
    charter, now = rules.charter, sums.now
    # A banned peer has lost all its passports. One withdrawn passport is no ban.
    banned_peers = {entry.peer or entry.key for entry in rules.revoked.entries if not entry.passport}
    banned_members = {member.name for member in charter.members if rules.revoked.has_key(member.key)}

    def peer_of(peer: PeerId, credit: Credit) -> Peer:
        stated, is_banned = names.get(peer), peer in banned_peers or credit.member in banned_members
        name = "" if stated is None or is_banned else stated.name
        country = credit.country or (UNNAMED_JURISDICTION if stated is None else stated.country)
        is_training = state == "training" and credit.last_round == now.trained_round and not is_banned
        audits = credit.checked_tokens, credit.standing is Standing.FAILED
        return Peer(peer, name, country, credit.tokens, credit.rounds, is_training, is_banned, *audits)

    peers = sorted((peer_of(*each) for each in now.credit.items()), key=lambda each: (-each.tokens, each.peer))
    curve = Curve()
    for point in sums.points:
        curve = curve.with_loss(point.round, point.loss)
    is_over = state in ("finished", "expired")
    # A score is due in each pass over the fragments, and a slow trainer states it up to a pass later.
    usual_age = 0 if is_over else 2 * charter.training.fragments
    better = (Loss(*point) for point in sums.points if is_over and (point.round, point.loss) == curve.better)
    needs = needs_of(charter, TrainerSetup(on_accelerator=True, memory_mode="lean"))
    text_bytes = min(sum(each.bytes for each in charter.data.corpora), round(DEFAULT_DISK_GB * 1e9))
    machine = Machine(needs.accelerator_bytes, needs.memory_bytes, needs.disk_bytes + text_bytes, needs.min_link_bps)
    return Figures(
        run_id=rules.run_id,
        name=printable(charter.run.name),
        description=charter.run.description,
        contact=charter.run.contact,
        install_from=charter.run.install_from,
        has_text=bool(charter.data.corpora),
        needs=machine if charter.model.config_json else None,
        parameters=charter.model.parameters,
        frozen_parameters=charter.model.adapter.frozen_parameters,
        origin=printable(charter.model.origin),
        is_open=charter.admits_volunteers,
        invite=invite,
        state=state,
        round=now.round,
        record=now.digest.hex(),
        tokens=now.tokens,
        planned_tokens=charter.lr_decay.tokens or None,
        created=charter.run.created,
        expires=charter.run.expires,
        updated=int(now_s),
        loss=round(sums.points[-1].loss, 4) if sums.points else None,
        loss_round=curve.round if sums.points else None,
        is_loss_old=bool(sums.points) and now.trained_round - curve.round > usual_age,
        better=next(better, None),
        alarm=curve.jump,
        stall=curve.stall,
        curve=thin_curve(sums.points, MAX_POINTS),
        rollbacks=tuple(
            Rollback(each.round, each.tokens, each.lost_rounds, each.lost_tokens, thin_curve(each.lost_points, 24))
            for each in sums.rollbacks[-MAX_ROLLBACKS:]
        ),
        peers=len(peers),
        training=sum(each.is_training for each in peers),
        countries=_countries(peers),
        is_audited=charter.weights.audited,
        credit=tuple(peers[:MAX_PEERS]),
    )


def thin_curve(points: Sequence[Point], most: int) -> tuple[Loss, ...]:
    """At most so many points: both ends, and the lowest and highest loss of each stretch, so that no spike is lost."""
    if len(points) > most:
        step = -(-len(points) // (most // 2 - 1))
        stretches = [points[first : first + step] for first in range(0, len(points), step)]
        extremes = (pick(each, key=lambda point: point.loss) for each in stretches for pick in (min, max))
        points = sorted({points[0], *extremes, points[-1]})
    return tuple(Loss(point.round, point.tokens, round(point.loss, 4)) for point in points)


def _countries(peers: Sequence[Peer]) -> tuple[Country, ...]:
    counts = Counter(each.country for each in peers)
    training = Counter(each.country for each in peers if each.is_training)
    found = (Country(code, name_of(code), count, training[code]) for code, count in counts.items())
    return tuple(sorted(found, key=lambda each: (each.code == UNNAMED_JURISDICTION, -each.peers, each.name)))
