"""Verifies the results of a value before this voter supports it, in a run with `reduce.verified`.

A *value* is a round's proposed outcome, and its *results* are the means of its chunks. A voter makes sure that

1. an owner has signed every result, so that the leader cannot put in results of its own unnoticed;
2. a private sample of the results follows from the senders' signed parts (`sample_check.py`).

The sample is checked as soon as the all-reduce ends, while the leader still computes its proposal. That is safe because
the owners have by then signed their results. If the value names other results, those get a sample of their own.

A forged mean is a proof against its owner, which `convictions.py` acts on. An owner that does not show its inputs may
merely have crashed, so it only loses its chunks for a while (`suspects.py`). In both cases, the voter refuses the
value, unless a rare crash would cost a secure sum its updates. The other voters may decide it all the same, because
their samples differ. So in a run that tolerates no fault, every peer that votes or has a member's passport also
finishes these checks before it adopts a record.
"""

import asyncio
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial

from swarm.chain.lengths import MeanLimits
from swarm.chain.records import Decided, Record, Value, value_digest
from swarm.chain.result_signatures import find_unsigned_result, read_owner_statements
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.opposed_results import OpposedResults
from swarm.reduce.plan import ReducePlan
from swarm.reduce.reduction import Reduction
from swarm.reduce.sampling import Sampling, shuffled
from swarm.round.checking.convictions import Convictions
from swarm.round.checking.sample_check import Finding, Forged, RosterMeans, SampleCheck
from swarm.round.checking.suspects import Suspects
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.outcome import AttemptError
from swarm.round.replica import Replica
from swarm.round.schemes.aggregation import Aggregator
from swarm.round.timing.deadlines import Phase, scaled_deadlines
from swarm.sync.results import MAX_ASKED


@dataclass(frozen=True)
class _Objection:
    """Why this voter cannot vouch for a value."""

    reason: str
    is_proven: bool
    """Whether the value is certainly wrong. Otherwise it merely could not be checked."""


@dataclass
class VerifiedAttempt:
    """What this peer needs to verify one attempt's means, and to show its own to the voters."""

    means: RosterMeans
    sampling: Sampling
    secret: bytes
    sample: frozenset[int]
    kept: KeptInputs
    check: SampleCheck
    opposed_results: OpposedResults | None
    shown: defaultdict[PeerId, Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    """For each voter, how often it has asked for this peer's inputs of each chunk."""


class Verifier:
    """This peer's verification of the values that it is asked to support."""

    def __init__(self, peer: LocalPeer, replica: Replica, aggregator: Aggregator, suspects: Suspects) -> None:
        self._peer = peer
        self._replica = replica
        self._aggregator = aggregator
        self._suspects = suspects
        self.convictions = Convictions(peer, replica, suspects)
        self.attempt: VerifiedAttempt | None = None
        """The latest attempt that had a roster. Its checks continue for a while after the commit."""
        self._expiry: asyncio.Task[None] | None = None
        """Ends that attempt if no further one begins soon."""
        self._objections: dict[bytes, asyncio.Task[_Objection | None]] = {}
        """The verification of each value of the open round, by its digest."""

    def begin_attempt(self, roster: Roster, plan: ReducePlan, limits: MeanLimits | None) -> VerifiedAttempt | None:
        """Draw this peer's sample for a roster. Return None if the run does not verify its means."""
        self.close()
        run = self._replica.run
        if not run.verifies_means:
            return None

        # An Ed25519 signature that is never sent is a secret, and makes the same draw again when a run is replayed.
        secret = self._peer.identity.sign("sample of means", roster.digest)
        sampling = Sampling(run, roster, plan, self._replica.voter_set)
        own_index = roster.index[self._peer.me]
        sample = sampling.draw(own_index, secret) if own_index in sampling.checkers else frozenset[int]()
        kept = KeptInputs(run, roster, self._peer.identity, self._replica.archive.hold_input, sample)

        recomputation = self._aggregator.create_recomputation(roster)
        means = RosterMeans(run, roster, recomputation, self._peer.caller, self._replica.attempt_documents)
        self.convictions.remember(means, sampling.checkers)
        check = SampleCheck(means, sampling, kept, limits, partial(self._on_finding, means))
        opposed_results = OpposedResults(run) if own_index in sampling.checkers else None
        self.attempt = VerifiedAttempt(means, sampling, secret, sample, kept, check, opposed_results)
        return self.attempt

    def check_sample(self, reduction: Reduction) -> None:
        """Start checking the sample in the background, now that an all-reduce has all its results."""
        attempt = self.attempt
        if attempt is None or reduction.index not in attempt.sampling.checkers:
            return

        # These results were refused at once, but only their inputs can prove that to others.
        assert reduction.inspector is not None
        for chunk, signed, contributors in list(reduction.inspector.miscounted.values()):
            attempt.check.begin(chunk, signed, contributors)

        opposed = None if attempt.opposed_results is None else attempt.opposed_results.most_opposed
        chunks = [] if opposed is None else [opposed]
        for chunk in (*chunks, *shuffled(attempt.sample, attempt.secret)):
            result = reduction.results[chunk]
            assert result.made is not None
            attempt.check.begin(chunk, result.made, result.contributors)

    async def verify(self, encoded: bytes, ballot: wire.Ballot) -> None:
        """Verify an encoded value that is proposed in `ballot`, and that no quorum has endorsed before.

        Raises:
            ProtocolError: A result is forged, or no owner has signed it.
            AttemptError: A result cannot be checked.
        """
        if not self._is_voter:
            return  # this peer's support counts towards no quorum
        value, roster = self._replica.head.position.read(self._replica.run, encoded)
        objection = await self._objection_to(encoded, value, roster)
        if objection is None:
            return
        if objection.is_proven:
            raise ProtocolError(objection.reason)
        if roster.ballot == ballot or self._needs_other_proposer(roster, ballot):
            raise AttemptError(objection.reason)
        # Without endorsements, an earlier attempt's value may be decided, and its owners may have dropped their inputs.
        self._peer.warn(f"round {value.round} continues with means that could not be verified: {objection.reason}")

    def _needs_other_proposer(self, roster: Roster, ballot: wire.Ballot) -> bool:
        """Return whether a leader proposes its own earlier value again, although another leader could do that.

        A leader could otherwise evade every check, by presenting its forgery as a value that may have been decided.
        """
        other_leaders = self._replica.voter_set.eligible_leaders - {ballot.leader}
        return roster.ballot.leader == ballot.leader and not other_leaders.isdisjoint(self._peer.announced())

    async def check_before_adopting(self, decided: Decided) -> None:
        """Verify a decided value if the run tolerates no fault, and halt if a voter has provably forged it."""
        if self._replica.voter_set.faults:
            return
        is_admitted = self._peer.passport.signed().payload.member != OPEN_MEMBER
        if self._is_voter or is_admitted:
            await self._objection_to(wire.decode(decided.record, Record).value, decided.value, decided.roster)
        await self.convictions.halt_if_forged(decided)

    @property
    def _is_voter(self) -> bool:
        return self._peer.me in self._replica.voter_set.peers

    def begin_round(self) -> None:
        """Forget the values of the round that has ended, and set a time for dropping its inputs."""
        self._objections = {digest: task for digest, task in self._objections.items() if not task.done()}
        attempt = self.attempt
        if attempt is not None and attempt.means.roster.round <= self._replica.head.round and self._expiry is None:
            self._expiry = asyncio.create_task(self._expire(attempt))

    async def _expire(self, attempt: VerifiedAttempt) -> None:
        """Free an ended attempt's inputs once no voter asks for them, because the next round may be hours away."""
        # Each voter ends its checks well before the owners drop their inputs, or it would suspect them of withholding.
        limit_s = scaled_deadlines(attempt.means.run, Phase.VOTE).ceiling_s
        await asyncio.sleep(limit_s)
        attempt.check.close()
        await asyncio.sleep(limit_s)
        attempt.kept.release()
        await self._replica.store.chunks.trim_inputs()

    def close(self) -> None:
        """End all checks, and drop the inputs of this peer's means."""
        for digest, task in list(self._objections.items()):
            if task.cancel():  # a finished verification stays, because its value may be proposed again
                del self._objections[digest]
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = None
        if self.attempt is not None:
            self.attempt.check.close()
            self.attempt.kept.release()
        self.attempt = None

    async def _objection_to(self, encoded: bytes, value: Value, roster: Roster) -> _Objection | None:
        """Verify a value once. The work outlives a cancelled caller, so that a forger is named after a commit too."""
        if value.keeps_base or not self._replica.run_of(value).verifies_means:
            return None
        own_vote = self._replica.acceptor.accepted_in(value.round)
        if own_vote is not None and own_vote.value == encoded:
            return None  # it was verified before that vote, perhaps by an earlier process
        digest = value_digest(encoded)
        task = self._objections.get(digest)
        if task is None:
            task = asyncio.create_task(self._find_objection(self._replica.run_of(value), encoded, value, roster))
            self._objections[digest] = task
        return await asyncio.shield(task)

    async def _find_objection(self, run: Run, encoded: bytes, value: Value, roster: Roster) -> _Objection | None:
        statements = self._own_statements(value, roster)
        other_chunks = [chunk for chunk in range(len(value.chunk_digests)) if chunk not in statements]
        for start in range(0, len(other_chunks), MAX_ASKED):
            chunks = tuple(other_chunks[start : start + MAX_ASKED])
            fetched = await self._ask_leader(run, encoded, value, roster, chunks)
            if isinstance(fetched, _Objection):
                return fetched
            statements |= fetched

        leader = roster.ballot.leader
        if self._should_have_stepped_aside(roster) and any(signed.author == leader for signed in statements.values()):
            return _Objection(f"the leader {leader} has forged a mean before, and owns chunks again", is_proven=False)

        if self._empties_most_results(value, roster, other_chunks):
            return _Objection("the leader has replaced most results by empty ones", is_proven=False)

        second_result = self._find_second_result(value, roster, statements)
        if second_result is not None:
            self._suspects.note_withheld(second_result, roster.digest, self._replica.round)
            return _Objection(f"{second_result.author} has signed two results for one chunk", is_proven=False)

        if self._peer.me not in roster.index:
            # This voter may read no parts, and relies on the voters inside the roster.
            if not self._replica.voter_set.rule.is_checked_by_others(roster.peers):
                return _Objection("the roster lacks this peer, and is too small to be checked", is_proven=False)
            return None
        attempt = self.attempt
        if attempt is None or attempt.means.roster.digest != roster.digest:
            # A leader could otherwise evade every check, by sending its roster to nobody.
            return _Objection("this peer is in the roster, but has not seen the all-reduce", is_proven=False)
        if roster.index[self._peer.me] not in attempt.sampling.checkers:
            return None  # it was still a volunteer when it joined this roster
        for chunk in self._choose_chunks(attempt, other_chunks):
            attempt.check.begin(chunk, statements[chunk], value.contributors[chunk])
        finding = await attempt.check.finding_among(value.chunk_digests, partial(self._is_excused, run, roster))
        return None if finding is None else _objection_for(finding)

    def _is_excused(self, run: Run, roster: Roster, finding: Finding) -> bool:
        """Return whether to support a secure sum although an owner, which seems to have crashed, shows no inputs.

        Refusing would spend everybody's updates. A forger gains little from this, because it can do so only rarely, and
        could shift the sum with a wrong mask anyway. The bound on the mean's length limits both.
        """
        owner = finding.statement.author
        if not run.masks_in_groups or isinstance(finding, Forged) or owner == roster.ballot.leader:
            return False
        return self._suspects.may_have_crashed(owner)

    def _own_statements(self, value: Value, roster: Roster) -> dict[int, wire.Sealed]:
        """Return the owners' statements for those results of a value that this peer got in the all-reduce."""
        reduction = self._aggregator.reduction
        if reduction is None or reduction.roster.digest != roster.digest:
            return {}
        statements: dict[int, wire.Sealed] = {}
        for chunk, digest in enumerate(value.chunk_digests):
            made = reduction.results[chunk].made if reduction.results.digest(chunk) == digest else None
            if made is not None:
                statements[chunk] = made
        return statements

    async def _ask_leader(
        self, run: Run, encoded: bytes, value: Value, roster: Roster, chunks: tuple[int, ...]
    ) -> dict[int, wire.Sealed] | _Objection:
        """Return the owners' verified statements for some results, from the leader that has made the value."""
        leader = roster.ballot.leader
        digest = value_digest(encoded)
        request = wire.GetOwnerStatements(value.round, digest, chunks)
        limit_s = SHORT_CALL_S + run.chunk_transfer_s + run.state_pass_s
        if leader == self._peer.me:
            return _Objection("this peer no longer has the owners' signatures", is_proven=False)
        try:
            answer = await self._peer.caller.ask(
                leader, request, wire.OwnerStatementsAre, wire.MAX_CONTROL_BYTES, limit_s
            )
            shown = read_owner_statements(answer.statement, run, roster, digest)
            if shown.chunks != chunks:
                raise ProtocolError("it answers about other chunks")
        except (StreamLostError, ProtocolError) as error:
            return _Objection(f"the leader does not show who has signed its results: {error}", is_proven=False)

        fault = find_unsigned_result(shown, run, value, roster)
        if fault:
            self.convictions.convict_leader(run, encoded, roster, answer.statement, fault)
            return _Objection(f"a value whose {fault}", is_proven=True)
        return dict(zip(chunks, shown.statements, strict=True))

    def _find_second_result(
        self, value: Value, roster: Roster, statements: dict[int, wire.Sealed]
    ) -> wire.Sealed | None:
        """Return a statement in a value whose owner has sent this peer another result, perhaps to learn its sample."""
        reduction = self._aggregator.reduction
        if reduction is None or reduction.roster.digest != roster.digest:
            return None
        for chunk, digest in enumerate(value.chunk_digests):
            if reduction.results.digest(chunk) in (None, digest):
                continue
            received = reduction.results[chunk].made
            if received is not None and received.author == statements[chunk].author:
                return statements[chunk]
        return None

    def _empties_most_results(self, value: Value, roster: Roster, other_chunks: list[int]) -> bool:
        """Return whether a value is empty in most chunks although this peer has received means for them.

        Its leader has lost touch with the owners, or pretends to. Another attempt costs less than such a round.
        """
        reduction = self._aggregator.reduction
        if reduction is None or reduction.roster.digest != roster.digest:
            return False
        received = [chunk for chunk in other_chunks if chunk in reduction.results]
        emptied = [
            chunk
            for chunk in received
            if any(reduction.results[chunk].contributors) and not any(value.contributors[chunk])
        ]
        return 2 * len(emptied) > len(value.chunk_digests)

    def _should_have_stepped_aside(self, roster: Roster) -> bool:
        """Return whether a roster's leader is a proven forger, whose chunks other peers could have taken."""
        leader = roster.ballot.leader
        has_other_owner = any(
            entry.dialable and entry.contributes and entry.peer != leader for entry in roster.participants
        )
        has_other_leader = len(self._replica.voter_set.eligible_leaders) > 1
        return self._suspects.has_convicted(leader) and has_other_owner and has_other_leader

    def _choose_chunks(self, attempt: VerifiedAttempt, other_chunks: list[int]) -> list[int]:
        """Return the chunks to check, given those whose results differ from the ones that this peer has received."""
        # An owner may have learnt the sample before it signed these, so at least one of them is drawn afresh.
        count = math.ceil(len(other_chunks) * len(attempt.sample) / attempt.means.run.grid.chunks)
        has_seen_sample = attempt.check.has_begun
        fresh = shuffled(other_chunks, attempt.secret + b"/afresh")[: max(1, count)] if has_seen_sample else []
        sampled = attempt.sample.difference(other_chunks) if has_seen_sample else attempt.sample
        return [*fresh, *shuffled(sampled, attempt.secret)]

    def _on_finding(self, means: RosterMeans, finding: Finding, result_digest: bytes) -> None:
        if isinstance(finding, Forged):
            self.convictions.convict_owner(means, finding, result_digest)
        else:
            self._suspects.note_withheld(finding.statement, means.roster.digest, self._replica.round)


def _objection_for(finding: Finding) -> _Objection:
    owner = finding.statement.author
    if isinstance(finding, Forged):
        return _Objection(f"a value with a mean of {owner} that {finding.fault}", is_proven=True)
    return _Objection(f"{owner} does not show the inputs of its mean: {finding.reason}", is_proven=False)
