"""Answers observers, such as dashboards, with this peer's commit records and published figures, but never the model.

    Observe(first) -> Observed(summary, head), any number of ObservedRecord, Missing      or Refusal

`first` is the first round whose record is wanted, or 0 for no records, and `Missing` marks the end of the answer.

Every answer needs a permit from the data policy's gate, and the ledger lists it under the kind `observed`. Rounds take
priority, so the size and rate of answers are limited, both for each observer and in total. A bootstrap node that is not
itself a peer has no figures, so it answers without a summary.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import msgspec

from swarm import events
from swarm.chain.records import LoadRecord
from swarm.chain.run import Run
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.reporting.rate_limit import ASK_LATER, RateLimit
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied, Permit
from swarm.telemetry.facts import Facts, PeerFacts, apply, value_of
from swarm.telemetry.seen import LoggedEvent, Recipient, RoundFigures
from swarm.versioning import serialization

MAX_RECORDS = 64
MAX_RECORDS_BYTES = 4 * wire.KIB * wire.KIB
"""The limit on the total size of the records in one answer. A single longer record is still sent."""
MAX_SUMMARY_BYTES = 64 * wire.KIB
_HELD_OUT_RELEASE = "0.4"
"""The first release whose observers can read held-out losses."""
ROUNDS_PUBLISHED = 12
ROUNDS_KEPT = 2 * ROUNDS_PUBLISHED
"""Rounds in which this peer took no part are kept too, but are not published."""
_MAX_EARLIER_ROUNDS = 16
"""The number of earlier rounds that are published too, so that a late observer can draw the whole loss curve."""


class PeerStatus:
    """The figures that a peer publishes about itself. Pass every event of its node to `see`.

    Every observer gets the figures. Only one with a passport, which certifies that the run has admitted it, also learns
    to whom the peer has sent data.
    """

    def __init__(self, run: Run, identity: Identity) -> None:
        self._run_id = run.id
        # The charter's `needs` is the oldest release that can take part, so every observer has that one or a later one.
        oldest_release = run.charter.needs or serialization.FIRST_RELEASE
        self._can_include_held_out = not serialization.is_newer(_HELD_OUT_RELEASE, oldest_release)
        self._identity = identity
        self._facts = Facts()
        self._fault: tuple[int, bool] | None = None
        """The round of this peer's last hardware fault, and whether it was repaired."""
        self._too_slow_s: tuple[float, float] | None = None
        """The duration of a step and its limit, while this peer's steps are too slow to count."""

    def see(self, at: float, event: events.AnyEvent) -> None:
        """Update the figures with an event that happened at Unix time `at`."""
        me = self._identity.peer_id
        facts = apply(self._facts, LoggedEvent(peer=me, at=at, event=event))
        recent = sorted(facts.rounds)[-ROUNDS_KEPT:]
        if isinstance(event, events.ChainSwitched):  # The abandoned rounds would pass for the newest ones.
            recent = [number for number in recent if number <= event.fork_round]
            facts = msgspec.structs.replace(facts, history=facts.history.until(event.fork_round))
        self._facts = msgspec.structs.replace(facts, rounds={number: facts.rounds[number] for number in recent})

        if isinstance(event, events.HardwareFault) and event.peer == me:
            self._fault = (event.round, event.is_repaired)
        elif isinstance(event, events.TooSlow):
            self._too_slow_s = (event.step_s, event.limit_s)
        elif isinstance(event, events.RoundCommitted) and me in event.trained:
            self._too_slow_s = None

    def sealed(self, now_s: float, *, gate: Gate, with_links: bool) -> wire.Sealed:
        """Return the current figures as a signed `wire.Summary`, whose definition explains the fields.

        Args:
            gate: Decides whether to include figures that depend on the training data.
            with_links: Whether to include the bytes sent to each recipient.
        """
        may_publish_loss = gate.may_publish_loss
        mine = self._facts.peers.get(self._identity.peer_id, PeerFacts())
        links: tuple[Recipient, ...] = value_of(mine, "links", tuple, ()) if with_links else ()
        by_kind: dict[str, int] = value_of(mine, "bytes_by_kind", dict, {})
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
            # The duration of a step depends on the examples in it, so it is withheld together with the loss.
            too_slow_s=self._too_slow_s if may_publish_loss else None,
            rounds=tuple(self._recent_rounds(gate)),
            links=tuple(wire.SentTo(PeerId(link.peer), link.region, link.bytes) for link in links),
        )
        return wire.seal(self._identity, summary)

    def _recent_rounds(self, gate: Gate) -> Iterator[wire.RoundTold]:
        """Yield the figures of the recent rounds that this peer has committed and of a few earlier ones, in order."""
        includes_held_out = gate.may_publish_held_out_loss and self._can_include_held_out
        me = self._identity.peer_id
        recent = sorted(self._facts.rounds)[-ROUNDS_PUBLISHED:]
        parts = {number: self._facts.rounds[number].figures.get(me) for number in recent}
        if gate.may_publish_loss:
            parts = self._earlier_figures() | parts

        for number, part in sorted(parts.items()):
            if part is None or not part.committed:
                continue
            yield wire.RoundTold(
                round=number,
                at=part.at,
                seconds=part.seconds or 0.0,
                form_s=part.form_s,
                reduce_s=part.reduce_s,
                inside_bytes=part.inside_bytes,
                across_bytes=part.across_bytes,
                loss=part.loss if gate.may_publish_loss else None,
                tokens=part.tokens,
                held_out=part.held_out if includes_held_out else None,
            )

    def _earlier_figures(self) -> dict[int, RoundFigures]:
        """Return the figures of evenly spaced rounds in which this peer has trained."""
        earlier: dict[int, RoundFigures] = {}
        for number, reports in self._facts.history.thinned(_MAX_EARLIER_ROUNDS).rounds.items():
            figures = reports[self._identity.peer_id]
            if figures.loss is not None:
                # A round's traffic is the difference from the round before it, which is not among these.
                earlier[number] = msgspec.structs.replace(figures, inside_bytes=None, across_bytes=None)
        return earlier


@dataclass(kw_only=True, eq=False)
class ObserverService:
    """The part of a node that answers observers."""

    run_now: Callable[[], Run]
    """Returns the run under its current rules, because an amendment can open it to strangers or close it."""
    gate: Gate
    head: Callable[[], int]
    """Returns the newest round whose record is stored here."""
    load_record: LoadRecord
    status: PeerStatus | None
    """This node's own figures, if it has any."""
    wall_clock: WallClock
    is_resting: Callable[[], bool] = lambda: False
    """Returns whether peers that rest offline may stay there."""

    def __post_init__(self) -> None:
        self._rate_limit = RateLimit()

    async def answer(self, stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
        """Answer one request. `is_admitted` tells whether the observer has a valid passport.

        Raises:
            ProtocolError: The observer asks for an impossible round.
            StreamLostError: The observer has gone.
        """
        if not 0 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")
        admission = self.run_now().charter.admission.kind
        permit = self.gate.check_observation(recipient=stream.remote, is_admitted=is_admitted, admission=admission)
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
            return
        if not self._rate_limit.take_turn(stream.remote):
            await stream.send(ASK_LATER)
            return

        head = self.head()
        summary = None
        if self.status is not None:
            summary = self.status.sealed(self.wall_clock(), gate=self.gate, with_links=is_admitted)
        await stream.send(wire.Observed(summary, head, serialization.CURRENT_RELEASE, self.is_resting()), permit)
        if request.first:
            await self._send_records(stream, permit, request.first, head)
        await stream.send(wire.Missing())

    async def _send_records(self, stream: AuditedStream, permit: Permit, first: int, head: int) -> None:
        """Send consecutive records from round `first` onwards, up to the limits of one answer."""
        last = min(head, first + MAX_RECORDS - 1)
        sent_bytes = 0
        for number in range(first, last + 1):
            record = self.load_record(number)
            if record is None:
                return
            if sent_bytes > 0 and sent_bytes + len(record) > MAX_RECORDS_BYTES:
                return
            await stream.send(wire.ObservedRecord(record), permit)
            sent_bytes += len(record)
