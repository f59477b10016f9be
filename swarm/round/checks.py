"""Checks the means that owners compute, and keeps chunks away from owners whose means were refused.

An owner signs a *statement* about each of its means (`swarm.chain.owner_statements`). A refused one travels like this:

    a receiver     refuses the mean, and sends the owner's statement with its next joins
    a leader       puts into its roster the proofs from its followers, and the statements that it has refused itself
    the roster     gives those owners no chunks
    the record     bars the authors of proofs for `BARRED_ROUNDS` (`swarm.chain.committee`)

A statement is a *proof* if its own figures are out of range. One that misstates the norm, or is about other bytes,
proves nothing to a third party, so it keeps its author from owning chunks only under a leader that has refused the mean
itself. That gives leaders no new power, because they may leave out any peer.

An owner may also state the inner product of its mean with each update. Only the sender of that update can see that it
is false, and then *disputes* the statement in its *joins*, its signed requests to enter a roster. A leader believes
this once most *proven* peers, which have helped in at least `PROVEN_ROUNDS` rounds, dispute the same owner.

A voter may have fetched results by their digests, without their owners' statements. So it measures them itself.
"""

from collections.abc import Sequence, Set

from swarm import events
from swarm.chain.committee import PROVEN_ROUNDS, Service, barred_owners, useful_contributors
from swarm.chain.lengths import Lengths, MeanLimits, lengths_agree
from swarm.chain.owner_statements import MAX_REFUSED, is_proof, read_statements, rounds_left
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.inspector import Inspector, describe_length_fault, describe_proven_fault, measure_rms
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH
from swarm.reduce.plan import ReducePlan
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.telemetry import warnings
from swarm.vector.threads import Yielder, compute

_MAX_SUSPECTS = 256
_ROUNDING = 1.01
"""Slack on the limits, so that a voter never refuses a result that its leader's CPU measured as just within them."""
_USELESS_SHARE = 0.25
"""A warning is shown if more than this share of the contributors repeatedly sends updates that do not count."""
_AT_LIMIT = 0.75
"""A result above this share of its limit was scaled down by its owner, or nearly so."""


class Suspects:
    """The owners whose means this peer has refused or disputed, until a record bars them or the evidence expires."""

    def __init__(self, run_id: str, sink: events.Sink) -> None:
        self._run_id = run_id
        self._sink = sink
        self._refused: dict[PeerId, tuple[wire.Sealed, wire.MeanMade]] = {}
        """The strongest refused statement of each owner, both signed and decoded."""
        self._reported_round: dict[PeerId, int] = {}
        """The last round for which each of those owners was reported."""
        self._barred: frozenset[PeerId] = frozenset()
        self._disputed: dict[PeerId, wire.Sealed] = {}
        """Statements that give another inner product for this peer's update than this peer has computed."""
        self._proven: frozenset[PeerId] = frozenset()
        """The peers with enough service for their disputes to count."""
        self._accusers: dict[PeerId, set[PeerId]] = {}
        """For each owner, the proven peers that dispute it in their joins to this round."""

    def refuse(self, signed: wire.Sealed, fault: str) -> None:
        """Keep a verified statement whose mean is wrong, and report its author once per round."""
        statement = wire.decode(signed.payload, wire.MeanMade)
        owner = signed.author
        if owner not in self._refused:
            if len(self._refused) >= _MAX_SUSPECTS:
                oldest = next(iter(self._refused))
                self._forget(oldest)
            self._refused[owner] = (signed, statement)
        else:
            _, earlier = self._refused[owner]
            if _strength(statement) >= _strength(earlier):
                self._refused[owner] = (signed, statement)

        if self._reported_round.get(owner, -1) < statement.round:
            self._reported_round[owner] = statement.round
            kind = "sum" if statement.is_sum else "result"
            self._sink(events.OwnerRefused(round=statement.round, peer=owner, reason=f"its {kind} {fault}"))

    def hear(self, statements: tuple[wire.Sealed, ...], known: Set[PeerId]) -> None:
        """Keep those statements of a join or roster that are proofs against `known` peers.

        Raises:
            ProtocolError: A statement is forged.
        """
        for signed, statement in zip(statements, read_statements(statements, self._run_id), strict=True):
            if is_proof(statement) and signed.author in known and signed.author not in self._barred:
                self.refuse(signed, describe_proven_fault(statement))

    def dispute(self, signed: wire.Sealed) -> None:
        """Keep a verified statement that misstates this peer's update."""
        if signed.author not in self._disputed and len(self._disputed) < MAX_REFUSED:
            self._disputed[signed.author] = signed
            self._sink(events.Note(text=warnings.misstated(signed.author), is_warning=True))

    def count_disputes(self, statements: tuple[wire.Sealed, ...], accuser: PeerId, known: Set[PeerId]) -> None:
        """Count the statements in a join as disputes, and refuse an owner once most proven peers dispute it.

        A leader calls this after `hear`. Its own dispute counts as one more.
        """
        if accuser not in self._proven:
            return
        for signed in statements:
            owner = signed.author
            if owner not in known or owner in self._refused or owner in self._barred:
                continue
            accusers = self._accusers.setdefault(owner, set())
            accusers.add(accuser)
            disputes = len(accusers)
            if owner in self._disputed:
                disputes += 1
            if disputes > max(1, len(self._proven - {owner}) / 2):
                self.refuse(signed, f"is disputed by {disputes} senders, whose updates it misstates")

    @property
    def statements(self) -> tuple[wire.Sealed, ...]:
        """The refused statements for this peer's next roster, with the newest suspect last."""
        return tuple(signed for signed, _ in self._refused.values())[-MAX_REFUSED:]

    @property
    def for_join(self) -> tuple[wire.Sealed, ...]:
        """The disputed and refused statements for this peer's next join."""
        return (*self._disputed.values(), *self.statements)[-MAX_REFUSED:]

    def follow(self, round_number: int, service: Service) -> None:
        """Learn from a committed round: report newly barred owners, and forget statements that are no longer needed."""
        barred = barred_owners(service)
        for owner in sorted(barred.keys() - self._barred):
            self._sink(events.OwnerBarred(round=round_number, peer=owner, rounds=barred[owner]))
        self._barred = frozenset(barred)
        self._proven = frozenset(peer for peer, rounds in service if rounds >= PROVEN_ROUNDS)
        self._accusers = {}

        for owner, signed in list(self._disputed.items()):
            if owner in barred or not rounds_left(wire.decode(signed.payload, wire.MeanMade), round_number + 1):
                del self._disputed[owner]
        for owner, (_, statement) in list(self._refused.items()):
            if owner in barred or not rounds_left(statement, round_number + 1):
                self._forget(owner)

    def _forget(self, owner: PeerId) -> None:
        del self._refused[owner]
        del self._reported_round[owner]


def _strength(statement: wire.MeanMade) -> tuple[bool, int]:
    """Rank statements: proofs first, then the newest. An owner could otherwise displace a proof with a weak one."""
    return is_proof(statement), statement.round


class MeanChecks:
    """Holds a round's results to the limits on their norms, both as they arrive and before this peer votes for them."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer = peer
        self._replica = replica
        self.suspects = Suspects(replica.run.id, peer.sink)
        self._inspector: Inspector | None = None
        """The inspector of the latest roster, which has already measured most results."""
        self._useless: dict[int, set[PeerId]] = {}
        """For the last two rounds, the peers whose updates mostly did not count."""

    def recorded_lengths(self) -> Lengths:
        """Return the summary of recent norms in the last record."""
        last = self._replica.archive.committed(self._replica.head.round)
        return Lengths() if last is None else last.value.lengths

    def create_inspector(self, roster: Roster, plan: ReducePlan) -> Inspector:
        """Return the inspector for a roster's all-reduce. Report its refused owners, and warn of irreplaceable ones."""
        refused = {statement.author for statement in roster.refused}
        self.suspects.hear(roster.refused, refused)
        for peer in sorted(refused & roster.index.keys()):
            index = roster.index[peer]
            # If it would own a chunk once all others had failed, it is still among the possible owners.
            if plan.owner(plan.root, 0, plan.root.indices - {index}) == index:
                self._peer.warn(warnings.cannot_replace(peer))

        run = self._replica.run
        limits = MeanLimits(run, roster, self.recorded_lengths())
        self._inspector = Inspector(
            run, roster, plan, limits, self._peer.identity, self.suspects.refuse, self.suspects.dispute
        )
        return self._inspector

    async def check(self, encoded: bytes, results: Sequence[Buffer]) -> None:
        """Check the results of an encoded value, and its summary of their norms.

        Raises:
            ProtocolError: A result is outside its limits, or the summary does not follow from the results.
        """
        value, roster = self._replica.head.position.read(self._replica.run, encoded)
        if not lengths_agree(value.lengths, await self.summary(value, roster, results)):
            raise ProtocolError("a value with other lengths than its results have")

    async def summary(self, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        """Return the summary of recent norms that a value with these results must state.

        Raises:
            ProtocolError: A result is outside its limits. The value's leader is reported for that.
        """
        run = self._replica.run_of(value)
        if value.keeps_base or run.secure is not None:
            return self.recorded_lengths()
        return await roster.format.lengths(self.recorded_lengths(), lambda: self._measure(run, value, roster, results))

    async def _measure(self, run: Run, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
        inspector = self._inspector
        if inspector is not None and inspector.roster.digest == roster.digest:
            known_rms = inspector.measured
            known_faults = inspector.leaders_faults
            limits = inspector.limits
        else:
            known_rms = {}
            known_faults = {}
            limits = MeanLimits(run, roster, self.recorded_lengths())

        lengths_rms: list[float] = []
        chunks_at_limit = 0
        yielder = Yielder()
        chunks = zip(value.contributors, value.chunk_digests, results, strict=True)
        for chunk, (bitmap, digest, data) in enumerate(chunks):
            elements = run.grid.length(chunk)
            rms = known_rms.get(digest)
            if rms is None:
                rms = await compute(4 * elements, measure_rms, run.result_codec, data, elements)
            await yielder.after(0 if digest in known_rms else elements)

            min_rms = limits.min_rms(chunk, bitmap)
            max_rms = limits.max_rms(chunk, bitmap)
            max_quantised_rms = MAX_QUANTISATION_GROWTH * max_rms * _ROUNDING
            fault = describe_length_fault(chunk, rms, min_rms / _ROUNDING, max_quantised_rms)
            if not fault:
                fault = known_faults.get(digest)
            if fault:
                reason = f"it has led the round, and its proposed result {fault}"
                self._peer.sink(events.OwnerRefused(round=value.round, peer=roster.ballot.leader, reason=reason))
                raise ProtocolError(f"a value whose result {fault}")

            lengths_rms.append(rms)
            if rms > _AT_LIMIT * max_rms:
                chunks_at_limit += 1

        if chunks_at_limit:
            self._peer.warn(warnings.scaled_down(value.round, chunks_at_limit, len(value.contributors)))
        self._warn_of_useless_updates(value, roster)
        return limits.after(value.contributors, lengths_rms)

    def _warn_of_useless_updates(self, value: Value, roster: Roster) -> None:
        """Warn if many peers' updates have not counted for two rounds in a row.

        One round says nothing, because PCs that are switched off together all miss their last one.
        """
        contributors = {participant.peer for participant in roster.participants if participant.contributes}
        useless_before = self._useless.get(value.round - 1, set())
        useless_now = contributors - useful_contributors(roster, value.contributors)
        self._useless = {value.round - 1: useless_before, value.round: useless_now}

        useless_twice = sorted(useless_before & useless_now)
        if len(useless_twice) > max(1, _USELESS_SHARE * len(contributors)):
            self._peer.warn(warnings.useless_updates(value.round, useless_twice, len(contributors)))
