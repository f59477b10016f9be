"""Recomputes this voter's sample of one attempt's means, from inputs that it fetches from their owners.

A *result* is the final mean of a chunk, and a *sum* is a group's mean that went into one. A check begins with a result,
and continues with those of its sums whose parts this voter may read. So in a run with several regions, each owner is
checked by the voters of its own region. `verification.py` decides when to check, and acts on what is found.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass

from swarm.chain.lengths import MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import Buffer, StreamLostError
from swarm.reduce.input_lists import VerifiedList, max_list_bytes, may_read_inputs, may_read_parts
from swarm.reduce.kept_inputs import KeptInputs, MeanInputs
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH
from swarm.reduce.recomputation import Recomputation, UnverifiableError
from swarm.reduce.sampling import Sampling
from swarm.round.schemes.factory import summing_scheme
from swarm.round.timing.deadlines import Phase, scaled_deadlines
from swarm.vector.digest import chunk_digest
from swarm.vector.threads import compute

_STALL_LIMIT_S = 10.0
"""How long an owner may take for one frame, beside the time that its bytes need."""
_OWNERS_AT_ONCE = 8
"""How many owners are asked at a time, which bounds the memory for their inputs."""
_MAX_DEPTH = 4
"""How many sums may lie below a result. The plan has up to three levels, and an heir adds one."""
_FLOAT_BYTES = 4


@dataclass(frozen=True)
class Forged:
    """A mean that provably does not follow from its inputs."""

    statement: wire.Sealed
    inputs: MeanInputs
    fault: str
    """What is wrong, to complete "the mean ..."."""


@dataclass(frozen=True)
class Withheld:
    """A mean whose owner has not shown its inputs. It may merely have crashed."""

    statement: wire.Sealed
    reason: str


Finding = Forged | Withheld


@dataclass(frozen=True)
class RosterMeans:
    """What it takes to judge any mean of one roster, which outlives that roster's attempt."""

    run: Run
    roster: Roster
    recomputation: Recomputation
    caller: Caller
    documents: tuple[bytes, ...]
    """The amendments and revocations that came into force with the roster, which a proof has to include."""

    async def examine(self, signed: wire.Sealed, holder: PeerId, held: Mapping[bytes, Buffer]) -> Forged | MeanInputs:
        """Fetch the inputs of a signed mean from `holder`, and recompute it if this peer may read them.

        Args:
            held: Inputs that this peer has already, by digest.

        Returns:
            The proof that the mean is forged, or else its inputs.

        Raises:
            UnverifiableError: The holder does not supply the inputs that the owner has committed to.
        """
        statement = wire.decode(signed.payload, wire.MeanMade)
        try:
            fetched = await self._fetch(signed, statement, holder, held)
        except (StreamLostError, ProtocolError) as error:
            raise UnverifiableError(str(error)) from None
        except TimeoutError:
            raise UnverifiableError("its answer has stalled") from None
        if isinstance(fetched, Forged) or not self.may_read(signed, fetched.verified):
            return fetched

        size_bytes = _FLOAT_BYTES * self.run.grid.length(statement.chunk) + sum(map(len, fetched.data.values()))
        fault = await compute(size_bytes, self.recomputation.find_fault, statement, fetched)
        return Forged(signed, fetched, fault) if fault else fetched

    def may_read(self, signed: wire.Sealed, verified: VerifiedList) -> bool:
        """Return whether this peer may read the inputs of the mean with this statement and list."""
        index = self.roster.index
        return may_read_inputs(self.run, self.roster, index[self.caller.peer_id], index[signed.author], verified)

    async def _fetch(
        self, signed: wire.Sealed, statement: wire.MeanMade, holder: PeerId, held: Mapping[bytes, Buffer]
    ) -> Forged | MeanInputs:
        run = self.run
        roster = self.roster
        request = wire.GetInputs(roster.digest, statement.chunk, statement.inputs, tuple(held))
        max_frame_bytes = max(run.max_chunk_bytes, max_list_bytes(roster)) + wire.MAX_CHUNK_OVERHEAD_BYTES
        frame_limit_s = _STALL_LIMIT_S + run.chunk_transfer_s

        with closing(await self.caller.open_bulk(holder, request, _STALL_LIMIT_S)) as stream:
            async with asyncio.timeout(frame_limit_s):
                answer = await stream.receive(wire.InputListIs | wire.Refusal, max_frame_bytes)
            if isinstance(answer, wire.Refusal):
                raise ProtocolError("it refuses")
            if chunk_digest(answer.data) != statement.inputs:
                raise ProtocolError("it shows another list of inputs than was signed")
            try:
                owner = roster.index[signed.author]
                verified = summing_scheme(run).verify_list(answer.data, roster, statement.chunk, owner)
            except ProtocolError as error:
                return Forged(signed, MeanInputs(answer.data, VerifiedList(), {}), f"lists {error}")

            data: dict[bytes, Buffer] = {}
            for digest in verified.digests if self.may_read(signed, verified) else ():
                if digest in held:
                    data[digest] = held[digest]
                    continue
                async with asyncio.timeout(frame_limit_s):
                    frame = await stream.receive(wire.InputData, max_frame_bytes)
                data[digest] = bytes(frame.data)
            return MeanInputs(answer.data, verified, data)


class SampleCheck:
    """One voter's checks of the means of one attempt. Each result is checked at most once, in a task of its own.

    Args:
        limits: The limits on the roster's means, or None if its sums are secure.
        on_finding: Called with every mean that fails, and the digest of the result that it is or went into.
    """

    def __init__(
        self,
        means: RosterMeans,
        sampling: Sampling,
        kept: KeptInputs,
        limits: MeanLimits | None,
        on_finding: Callable[[Finding, bytes], None],
    ) -> None:
        self._means = means
        self._run = means.run
        self._roster = means.roster
        self._me = means.caller.peer_id
        self._sampling = sampling
        self._kept = kept
        self._limits = limits
        self._on_finding = on_finding
        self._tasks: dict[tuple[int, bytes], asyncio.Task[Finding | None]] = {}
        """The check of each result, by its chunk and digest."""
        self._slots = asyncio.Semaphore(_OWNERS_AT_ONCE)
        self._owner_locks = defaultdict[PeerId, asyncio.Lock](asyncio.Lock)
        self._asked = defaultdict[PeerId, set[int]](set)
        """The chunks for which each owner has been asked."""
        # An owner that answers just fast enough for each frame must not make this voter miss the vote.
        limit_s = scaled_deadlines(self._run, Phase.VOTE).ceiling_s / 2
        self._time_left_s = defaultdict[PeerId, float](lambda: limit_s)
        self._failed: dict[PeerId, Finding] = {}
        """The owners that have failed a check, and are not asked again."""

    @property
    def has_begun(self) -> bool:
        """Whether any check has begun, from which an owner may have learnt something of the sample."""
        return bool(self._tasks)

    def begin(self, chunk: int, signed: wire.Sealed, contributors: bytes) -> None:
        """Start checking a result with this verified statement, unless that has begun already."""
        key = (chunk, wire.decode(signed.payload, wire.MeanMade).digest)
        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(self._check_result(signed, contributors, key[1]))

    async def finding_among(
        self, chunk_digests: Sequence[bytes], is_excused: Callable[[Finding], bool]
    ) -> Finding | None:
        """Wait for the checks of those results that have these digests, and return the first finding without excuse."""
        pending = {task for (chunk, digest), task in self._tasks.items() if chunk_digests[chunk] == digest}
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            findings = [task.result() for task in self._tasks.values() if task in done and not task.cancelled()]
            for finding in findings:
                if finding is not None and not is_excused(finding):
                    return finding
        return None

    def close(self) -> None:
        """Give up all checks, because their owners drop their inputs when the next attempt begins."""
        for task in self._tasks.values():
            task.cancel()

    async def _check_result(self, signed: wire.Sealed, contributors: bytes, digest: bytes) -> Finding | None:
        finding = await self._check(signed, contributors, above=())
        if finding is not None:
            self._on_finding(finding, digest)
        return finding

    async def _check(self, signed: wire.Sealed, contributors: bytes, above: tuple[wire.Sealed, ...]) -> Finding | None:
        """Check one mean, and then the sums below it. `above` has the means that it went into, from the result down."""
        statement = wire.decode(signed.payload, wire.MeanMade)
        if len(above) > _MAX_DEPTH:
            # The lowest sum may be an honest one, which another owner has wrapped in many of its own.
            authors = Counter(mean.author for mean in above)
            culprit = max(above, key=lambda mean: authors[mean.author])
            return Withheld(culprit, "its sums are nested deeper than any plan has levels")
        if signed.author == self._me:
            outcome = self._kept.of_mean(statement.chunk, statement.inputs)
        else:
            outcome = await self._ask_owner(signed, statement)
        if not isinstance(outcome, MeanInputs):
            return outcome
        if self._roster.bitmap(outcome.verified.indices) != contributors:
            # A sum that follows from its own list has those contributors, so the owner above has misstated them.
            return Withheld(above[-1] if above else signed, "it lists the inputs of other peers than its mean names")

        own_index = self._roster.index[self._me]
        for signed_input in outcome.verified.inputs:
            author = self._roster.index[signed_input.statement.author]
            has_others_parts = signed_input.is_sum and signed_input.indices != frozenset({author})
            if has_others_parts and may_read_parts(self._run, self._roster, own_index, author):
                finding = await self._check(signed_input.statement, signed_input.bitmap, (*above, signed))
                if finding is not None:
                    return finding
        return None

    async def _ask_owner(self, signed: wire.Sealed, statement: wire.MeanMade) -> Finding | MeanInputs | None:
        """Have an owner show one mean's inputs, and recompute it. Return None if this voter may not ask for more."""
        owner = signed.author
        async with self._owner_locks[owner], self._slots:
            if owner in self._failed:
                return self._failed[owner]
            asked = self._asked[owner]
            quota = self._sampling.quota(self._roster.index[self._me], self._roster.index[owner])
            if len(asked | {statement.chunk}) > quota:
                return None
            asked.add(statement.chunk)

            began_s = monotonic_s()
            try:
                async with asyncio.timeout(self._time_left_s[owner]):
                    outcome = await self._examine(signed, statement)
            except UnverifiableError as error:
                outcome = Withheld(signed, str(error))
            except TimeoutError:
                outcome = Withheld(signed, "it is too slow")
            self._time_left_s[owner] -= monotonic_s() - began_s

            if not isinstance(outcome, MeanInputs):
                self._failed[owner] = outcome
            return outcome

    async def _examine(self, signed: wire.Sealed, statement: wire.MeanMade) -> Forged | MeanInputs:
        outcome = await self._means.examine(signed, signed.author, self._kept.sent(statement.chunk))

        # The limits on the inputs follow from this figure, which a third party has to take from the statement.
        if isinstance(outcome, MeanInputs) and self._limits is not None:
            contributors = self._roster.bitmap(outcome.verified.indices)
            if statement.max_rms != MAX_QUANTISATION_GROWTH * self._limits.max_rms(statement.chunk, contributors):
                raise UnverifiableError("it misstates the limit on its mean")
        return outcome
