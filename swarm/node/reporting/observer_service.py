"""Answers observers with this peer's published figures and its commit records, and with nothing that training made.

    Observe(first) -> Observed(summary, head), ObservedRecord*, Missing      or Refusal

The gate permits every answer, and the ledger has a kind of its own for answers. Their size and number are limited, for
each observer and for all together: rounds come first. A bootstrap node answers without a summary.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from swarm import events
from swarm.chain.records import LoadRecord
from swarm.chain.run import Run
from swarm.clock import WallClock, monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.telemetry.facts import Facts, PeerFacts, apply, value_of
from swarm.telemetry.seen import Logged, Recipient
from swarm.versioning import serialization

MIN_INTERVAL_S = 0.5
"""An observer that asks more often is told to wait."""
MAX_ANSWERS_PER_S = 32
MAX_RECORDS = 64
MAX_RECORDS_BYTES = 4 * wire.KIB * wire.KIB
"""Limit for the records in one answer; a single longer record is still sent."""
MAX_SUMMARY_BYTES = 64 * wire.KIB
TOO_OFTEN = "too_often"
_REMEMBERED = 1024
_TELLS_HELD_OUT = "0.4"
ROUNDS_PUBLISHED = 12
ROUNDS_KEPT = 2 * ROUNDS_PUBLISHED
"""Rounds without this peer are kept as well, but not published."""


class PeerStatus:
    """The figures that a peer publishes of itself, signed as a `Summary`. Give `see` every event of its node.

    There are two tiers, as in an export of the ledger. Everybody who may watch gets figures; only the consortium gets
    recipients.
    """

    def __init__(self, run: Run, identity: Identity) -> None:
        self._run_id = run.id
        self._tells_held_out = not serialization.is_newer(
            _TELLS_HELD_OUT, run.charter.needs or serialization.FIRST_RELEASE
        )
        """Whether every observer of this run can read held-out losses."""
        self._identity = identity
        self._facts = Facts()
        self._fault: tuple[int, bool] | None = None
        self._too_slow_s: tuple[float, float] | None = None

    def see(self, at: float, event: events.AnyEvent) -> None:
        """Takes one event; `at` in Unix seconds."""
        facts = apply(self._facts, Logged(peer=self._identity.peer_id, at=at, event=event))
        told = sorted(facts.rounds)[-ROUNDS_KEPT:]
        self._facts = msgspec.structs.replace(facts, rounds={number: facts.rounds[number] for number in told})

        if isinstance(event, events.HardwareFault) and event.peer == self._identity.peer_id:
            self._fault = event.round, event.is_repaired
        elif isinstance(event, events.TooSlow):
            self._too_slow_s = event.step_s, event.limit_s
        elif isinstance(event, events.RoundCommitted) and self._identity.peer_id in event.trained:
            self._too_slow_s = None

    def sealed(self, now_s: float, *, may_publish_loss: bool, with_links: bool) -> wire.Sealed:
        """The signed summary as of now."""
        mine = self._facts.peers.get(self._identity.peer_id, PeerFacts())
        links: tuple[Recipient, ...] = value_of(mine, "links", tuple, ()) if with_links else ()
        by_kind: dict[str, int] = value_of(mine, "bytes_by_kind", dict, {})
        rounds = tuple(  # the last that this peer committed, oldest first
            wire.RoundTold(
                round=number,
                at=part.at,
                seconds=part.seconds or 0.0,
                form_s=part.form_s,
                reduce_s=part.reduce_s,
                inside_bytes=part.inside_bytes,
                across_bytes=part.across_bytes,
                loss=part.loss if may_publish_loss else None,
                tokens=part.tokens,
                held_out=part.held_out if may_publish_loss and self._tells_held_out else None,
            )
            for number in sorted(self._facts.rounds)[-ROUNDS_PUBLISHED:]
            if (part := self._facts.rounds[number].parts.get(self._identity.peer_id)) is not None and part.committed
        )
        summary = wire.Summary(
            run_id=self._run_id,
            at=now_s,
            round=value_of(mine, "round", int, 0),
            isolation=value_of(mine, "isolation", str, ""),
            reach=value_of(mine, "reach", str, ""),
            tokens_per_s=value_of(mine, "tokens_per_s", float, 0.0),
            loss=value_of(mine, "loss", float, None) if may_publish_loss else None,
            sent=tuple(wire.KindSent(kind, count) for kind, count in by_kind.items()),
            refused=mine.refused,
            denied=mine.denied,
            aborted=mine.aborted,
            lost=mine.lost,
            epsilon=value_of(mine, "epsilon", float, None),
            delta=value_of(mine, "delta", float, 0.0),
            fault=self._fault,
            too_slow_s=self._too_slow_s if may_publish_loss else None,  # a step's seconds follow its records
            rounds=rounds,
            links=tuple(wire.SentTo(PeerId(link.peer), link.region, link.bytes) for link in links),
        )
        return wire.seal(self._identity, summary)


@dataclass(kw_only=True, eq=False)
class ObserverService:
    """One node's answers to observers."""

    run: Run
    gate: Gate
    head: Callable[[], int]
    """Returns the newest round with a record here."""
    load_record: LoadRecord
    portrait: PeerStatus | None
    """This node's own figures, if it has any."""
    wall_clock: WallClock

    def __post_init__(self) -> None:
        self._asked_s: OrderedDict[PeerId, float] = OrderedDict()
        self._second = 0
        self._answered = 0

    async def answer(self, stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
        """Answers one request.

        Raises:
            ProtocolError: the observer asks for an impossible round.
            StreamLostError: the observer has gone.
        """
        if not 0 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")
        permit = self.gate.check_observation(
            recipient=stream.remote, is_admitted=is_admitted, admission=self.run.charter.admission.kind
        )
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
            return
        if not self._has_turn(stream.remote):
            await stream.send(wire.Refusal(TOO_OFTEN, f"at most once in {MIN_INTERVAL_S:g} s"))
            return
        head, sent_bytes = self.head(), 0
        sealed = None
        if self.portrait is not None:
            sealed = self.portrait.sealed(
                self.wall_clock(), may_publish_loss=self.gate.may_publish_loss, with_links=is_admitted
            )
        await stream.send(wire.Observed(sealed, head, serialization.CURRENT_RELEASE), permit)
        if request.first:
            for number in range(request.first, min(head, request.first + MAX_RECORDS - 1) + 1):
                record = self.load_record(number)
                if record is None or (sent_bytes and sent_bytes + len(record) > MAX_RECORDS_BYTES):
                    break
                await stream.send(wire.ObservedRecord(record), permit)
                sent_bytes += len(record)
        await stream.send(wire.Missing())

    def _has_turn(self, peer: PeerId) -> bool:
        """Whether an answer is due: neither this observer nor all together have asked too often lately."""
        now_s = monotonic_s()
        if int(now_s) != self._second:
            self._second, self._answered = int(now_s), 0
        last_s = self._asked_s.get(peer)
        if self._answered >= MAX_ANSWERS_PER_S or (last_s is not None and now_s - last_s < MIN_INTERVAL_S):
            return False
        self._answered += 1
        self._asked_s[peer] = now_s
        self._asked_s.move_to_end(peer)
        if len(self._asked_s) > _REMEMBERED:
            self._asked_s.popitem(last=False)
        return True
