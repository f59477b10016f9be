"""Checks what a round has computed: owners' means, and this machine's state for flipped bits.

`MeanChecks` keeps chunks away from owners whose means were refused. A voter may have fetched results by their digests,
without the signatures of their owners. So it measures them itself.

    a receiver     refuses a mean, and sends its owner's statement with its next joins
    a leader       puts the proofs of its guests into its roster, and the statements that it has refused itself
    the roster     gives those owners no chunks
    the record     bars the authors of proofs for `BARRED_ROUNDS` (`swarm.chain.committee`)

A statement with a false length, or for other bytes, proves nothing by itself. It keeps its author from chunks only
under a leader that has refused the mean. That gives leaders no new power: they may leave any peer out.
Only its sender can see a false inner product, so a leader believes that when most proven peers dispute one owner.

`HardwareCheck` finds flipped bits before they stop a run, names the machine, and repairs its state.

    every peer   compares the checksums of its state before it gives an update, and as a leader before the outer step
    a follower   hashes its state if it gets another digest than the leader, and computes again; so does a lone leader
    a repair     takes the last checkpoint, and replays the rounds after it

A leader also votes only after another peer got the same digest (`lead.py`).
"""

from collections.abc import Sequence, Set
from dataclasses import replace

from swarm import events
from swarm.chain.committee import PROVEN_ROUNDS, Service, barred_owners, useful_contributors
from swarm.chain.lengths import Lengths, MeanLimits, lengths_agree
from swarm.chain.participant import MAX_REFUSED, is_proof, read_statements, rounds_left
from swarm.chain.records import Value
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.inspector import (
    MAX_QUANTISATION_GROWTH,
    Inspector,
    describe_length_fault,
    describe_proven_fault,
    measure_rms,
)
from swarm.reduce.plan import ReducePlan
from swarm.round.aggregation import Aggregator
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.storage.head import Successor, has_checksums, is_intact
from swarm.storage.resume import resume
from swarm.telemetry import warnings
from swarm.vector.turns import Yielder, compute, map_chunks

_MAX_KEPT = 256
_ROUNDING = 1.01
"""A voter must not refuse a result that its leader's CPU has measured as just within the limits."""
_MANY = 0.25
_AT_LIMIT = 0.75
"""A result above this share of its limit was scaled down by its owner, or nearly so."""


class Suspects:
    """One peer's refused owners, until a record bars them."""

    def __init__(self, run_id: str, sink: events.Sink) -> None:
        self._run_id = run_id
        self._sink = sink
        self._kept: dict[PeerId, tuple[wire.Sealed, wire.MeanMade]] = {}
        self._said: dict[PeerId, int] = {}
        """The last round for which each of them was named."""
        self._barred: frozenset[PeerId] = frozenset()
        self._disputed: dict[PeerId, wire.Sealed] = {}
        """Statements with another product for this peer's update than it has found."""
        self._proven: frozenset[PeerId] = frozenset()
        self._accusers: dict[PeerId, set[PeerId]] = {}
        """By owner, the proven peers whose joins of this round dispute it."""

    def refuse(self, sealed: wire.Sealed, fault: str) -> None:
        """Takes a verified statement whose mean is wrong, and names its author once for each round."""
        made, peer = wire.decode(sealed.payload, wire.MeanMade), sealed.author
        if peer not in self._kept and len(self._kept) >= _MAX_KEPT:
            self._forget(next(iter(self._kept)))
        if peer not in self._kept or _weight(made) >= _weight(self._kept[peer][1]):
            self._kept[peer] = sealed, made
        if self._said.get(peer, -1) < made.round:
            self._said[peer] = made.round
            reason = f"its {'sum' if made.is_sum else 'result'} {fault}"
            self._sink(events.OwnerRefused(round=made.round, peer=peer, reason=reason))

    def hear(self, refused: tuple[wire.Sealed, ...], known: Set[PeerId]) -> None:
        """Takes the proofs in a join or roster against `known` peers. Raises ProtocolError for a forged statement."""
        for sealed, made in zip(refused, read_statements(refused, self._run_id), strict=True):
            if is_proof(made) and sealed.author in known and sealed.author not in self._barred:
                self.refuse(sealed, describe_proven_fault(made))

    def dispute(self, sealed: wire.Sealed) -> None:
        """Takes a verified statement that misstates this peer's update."""
        if sealed.author not in self._disputed and len(self._disputed) < MAX_REFUSED:
            self._disputed[sealed.author] = sealed
            self._sink(events.Note(text=warnings.misstated(sealed.author), is_warning=True))

    def count_disputes(self, refused: tuple[wire.Sealed, ...], accuser: PeerId, known: Set[PeerId]) -> None:
        """Takes a join's statements after `hear`, as a leader. Its own dispute counts as one more."""
        for sealed in refused if accuser in self._proven else ():
            if (owner := sealed.author) in known and not (owner in self._kept or owner in self._barred):
                (accusers := self._accusers.setdefault(owner, set())).add(accuser)
                if (count := len(accusers) + (owner in self._disputed)) > max(1, len(self._proven - {owner}) / 2):
                    self.refuse(sealed, f"is disputed by {count} senders, whose updates it misstates")

    @property
    def statements(self) -> tuple[wire.Sealed, ...]:
        """For this peer's next roster, the newest last."""
        return tuple(sealed for sealed, _ in self._kept.values())[-MAX_REFUSED:]

    @property
    def for_join(self) -> tuple[wire.Sealed, ...]:
        return (*self._disputed.values(), *self.statements)[-MAX_REFUSED:]

    def follow(self, round_number: int, service: Service) -> None:
        """Takes the service on record after a round. Names the newly barred peers, and forgets their statements."""
        before, now = self._barred, barred_owners(service)
        self._barred = frozenset(now)
        for peer in sorted(now.keys() - before):
            self._sink(events.OwnerBarred(round=round_number, peer=peer, rounds=now[peer]))
        self._proven, self._accusers = frozenset(peer for peer, rounds in service if rounds >= PROVEN_ROUNDS), {}
        for peer, sealed in [*self._disputed.items()]:
            if peer in now or not rounds_left(wire.decode(sealed.payload, wire.MeanMade), round_number + 1):
                del self._disputed[peer]
        for peer, (_, made) in [*self._kept.items()]:
            if peer in now or not rounds_left(made, round_number + 1):
                self._forget(peer)

    def _forget(self, peer: PeerId) -> None:
        del self._kept[peer], self._said[peer]


def _weight(made: wire.MeanMade) -> tuple[bool, int]:
    """The newest proof bars for longest. An owner can sign one against itself for any round."""
    return is_proof(made), made.round


class MeanChecks:
    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer, self._replica = peer, replica
        self.suspects = Suspects(replica.run.id, peer.sink)
        self._last: Inspector | None = None
        """The inspector of the latest roster, which has measured most results already."""
        self._useless: dict[int, set[PeerId]] = {}
        """For the last two rounds, the peers whose updates were of no use."""

    def recorded_lengths(self) -> Lengths:
        """The summary in the last record."""
        last = self._replica.archive.committed(self._replica.head.round)
        return Lengths() if last is None else last.value.lengths

    def inspector_of(self, roster: Roster, plan: ReducePlan) -> Inspector:
        """The checks of a roster's all-reduce. Names its refused owners, and those that nobody can replace."""
        refused = {sealed.author for sealed in roster.refused}
        self.suspects.hear(roster.refused, refused)
        for peer in sorted(refused & roster.index.keys()):
            participant = roster.index[peer]
            if plan.owner(plan.root, 0, plan.root.indices - {participant}) == participant:
                self._peer.warn(warnings.cannot_replace(peer))
        limits = MeanLimits(self._replica.run, roster, self.recorded_lengths())
        reports = self.suspects.refuse, self.suspects.dispute
        self._last = Inspector(self._replica.run, roster, plan, limits, self._peer.identity, *reports)
        return self._last

    async def summary(self, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        """The summary that a value must state. Raises ProtocolError, and names the leader, if a result is wrong."""
        run = self._replica.run_of(value)
        if value.keeps_base or run.secure is not None:
            return self.recorded_lengths()
        return await roster.format.lengths(self.recorded_lengths(), lambda: self._measure(run, value, roster, results))

    async def _measure(self, run: Run, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        inspector = self._last if self._last is not None and self._last.roster.digest == roster.digest else None
        measured, faults = ({}, {}) if inspector is None else (inspector.measured, inspector.leaders_faults)
        limits = MeanLimits(run, roster, self.recorded_lengths()) if inspector is None else inspector.limits
        lengths_rms, at_limit, others = list[float](), 0, Yielder()
        for chunk, (bitmap, digest, data) in enumerate(
            zip(value.contributors, value.chunk_digests, results, strict=True)
        ):
            rms = measured.get(digest)
            if rms is None:
                rms = await compute(4 * (length := run.grid.length(chunk)), measure_rms, run.result_codec, data, length)
            await others.after(0 if digest in measured else run.grid.length(chunk))
            least, most = limits.least_rms(chunk, bitmap), limits.most_rms(chunk, bitmap)
            if fault := describe_length_fault(
                chunk, rms, least / _ROUNDING, MAX_QUANTISATION_GROWTH * most * _ROUNDING
            ) or faults.get(digest):
                reason = f"it has led the round, and its proposed result {fault}"
                self._peer.sink(events.OwnerRefused(round=value.round, peer=roster.ballot.leader, reason=reason))
                raise ProtocolError(f"a value whose result {fault}")
            lengths_rms.append(rms)
            at_limit += rms > _AT_LIMIT * most
        self._say(value, roster, at_limit)
        return limits.after(value.contributors, lengths_rms)

    async def check(self, encoded: bytes, results: Sequence[Buffer]) -> None:
        """Raises ProtocolError for a value with a wrong result, or with another summary than follows from its
        results."""
        value, roster = self._replica.head.mark.read(self._replica.run, encoded)
        if not lengths_agree(value.lengths, await self.summary(value, roster, results)):
            raise ProtocolError("a value with other lengths than its results have")

    def _say(self, value: Value, roster: Roster, at_limit: int) -> None:
        """Warns of updates that owners had to scale down, and of many peers whose updates repeatedly do not count."""
        if at_limit:
            self._peer.warn(warnings.scaled_down(value.round, at_limit, len(value.contributors)))
        givers = {participant.peer for participant in roster.participants if participant.contributes}
        # One round says nothing: PCs that are switched off together miss their last one.
        before, now = (
            self._useless.get(value.round - 1, set()),
            givers - useful_contributors(roster, value.contributors),
        )
        self._useless = {value.round - 1: before, value.round: now}
        if len(idle := sorted(before & now)) > max(1, _MANY * len(givers)):
            self._peer.warn(warnings.of_no_use(value.round, idle, len(givers)))


class HardwareCheck:
    def __init__(self, peer: LocalPeer, replica: Replica, aggregator: Aggregator) -> None:
        self._peer, self._replica, self._aggregator = peer, replica, aggregator

    async def ensure_unflipped(self) -> bool:
        """As `ensure_intact`, for every round: it hashes only if a checksum is wrong or unknown."""
        replica = self._replica
        is_sound = not replica.inbox.is_state_suspect and await has_checksums(replica.run, replica.head, self._chunks)
        return is_sound or await self.ensure_intact()

    @property
    def _chunks(self) -> range:
        fragments = self._replica.run.fragments
        return fragments.chunks(fragments.of_round(self._replica.round))

    async def ensure_intact(self) -> bool:
        """Repairs the head if the chunks of the open round, or suspected ones, are damaged. Returns True if none was.

        Raises:
            StateError: they are damaged, and the state folder cannot restore them.
        """
        replica = self._replica
        news, run = replica.inbox, replica.run
        chunks = range(run.fragments.whole.chunks) if news.is_state_suspect else self._chunks
        news.is_state_suspect = False
        if await is_intact(run, replica.head, chunks):
            return True
        reason = "a bit of the Shared Base has flipped in its memory"
        good = await resume(replica.run.whole, replica.store, self._peer.note, until=replica.head.round)
        if good is None or good.state_digest != replica.head.state_digest:
            self.report_fault(self._peer.me, reason, is_repaired=False)
            raise StateError("this peer's state is damaged in memory and on disk: start it again to download the state")
        replica.move_head(replace(replica.head, vectors=good.vectors, leaves=good.leaves))
        self.report_fault(self._peer.me, reason, is_repaired=True)
        return False

    async def compute_again(self, value: Value, results: Sequence[Buffer], first: Successor) -> Successor:
        """The successor of a value, from checked inputs. Names this peer if `first` was another one.

        Raises:
            ProtocolError: an input is damaged, and the attempt must end.
        """
        grid, chunks = self._replica.run.grid, range(len(results))
        digests = await map_chunks(grid, lambda chunk: result_digest(value.contributors[chunk], results[chunk]), chunks)
        if tuple(digests) != value.chunk_digests:
            self._aggregator.end_reduction()  # the next try fetches the results, or reduces anew
            self.report_fault(self._peer.me, "a bit of a result has flipped in its memory", is_repaired=True)
            raise ProtocolError(f"a result of round {value.round} is damaged here")
        was_intact = await self.ensure_intact()
        second = await self._replica.compute(results, first.peers, first.step)
        if was_intact and second.state_digest != first.state_digest:
            self.report_fault(self._peer.me, "it computed one outer step twice, with two outcomes", is_repaired=True)
        return second

    def report_fault(self, peer: PeerId, reason: str, *, is_repaired: bool) -> None:
        self._peer.sink(
            events.HardwareFault(round=self._replica.round, peer=peer, reason=reason, is_repaired=is_repaired)
        )
