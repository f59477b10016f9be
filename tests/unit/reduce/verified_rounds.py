"""Runs the all-reduce of a run with `reduce.verified` through the real owners, but without a network or a vote.

A `HandSwarm` passes each *part* (a chunk of one update) and each *sum* (a region's mean) straight to its owner, in a
random order. It keeps what real peers keep from round to round: residuals, the guards' evidence, and the limits.

Shape letters: N elements of the model, K blocks of a secure sum.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import permutations

import msgspec
import numpy as np

from peers.founding.pacing import with_codec
from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.manifest import Codec
from swarm.errors import ProtocolError
from swarm.legacy.ungrouped_sums.driver import UngroupedDriver
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.reduce.attempt import Attempt, ChunkResults, UpwardFrame
from swarm.reduce.delivery import AuxiliaryResidual, Contribution, Delivery
from swarm.reduce.inspector import Inspector, Mean
from swarm.reduce.judge import Judge
from swarm.reduce.kept_inputs import KeptInputs, MeanInputs
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH
from swarm.reduce.open_sums import GuardedOpenSums
from swarm.reduce.plan import ReducePlan
from swarm.reduce.recomputation import Recomputation, UnverifiableError
from swarm.reduce.reduction import PlainSums
from swarm.reduce.secure.driver import Secrets, SecureSumDriver
from swarm.round.outcome import Offer
from swarm.round.schemes.factory import summing_scheme
from swarm.round.schemes.residual import settle_residual
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges, unpack_ranges
from swarm.vector.stored import Int8Chunks, int8_slot_bytes
from swarm.vector.threads import JobGroup
from tests.charters import CHUNK_ELEMENTS, CHUNKS, FOUR_MEMBERS, founded_charter, masking_groups_of, shrink_charter
from tests.governing import change_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.round.hand_reduction import HandReduction, make_decided, make_permit

_USUAL_STEPS = 8
_MAX_PASSES = 50
"""Frames and statements cross a few levels, each of which takes a pass or two."""


@dataclass(frozen=True)
class Setup:
    """A run as `tapestry found` writes it, with one peer for each member."""

    countries: tuple[str, ...] = FOUR_MEMBERS
    codec: Codec = "int8"
    is_masked: bool = False
    masks_across_regions: bool = True
    group_size: int = 0
    """The size of masking groups, or 0 for the secure sums of 16 bits that older charters have."""
    steps: tuple[int, ...] = ()
    """The inner steps of each peer, which decide its weight, or 0 for an auxiliary peer. By default all are equal."""
    chunks: int = CHUNKS
    chunk_elements: int = CHUNK_ELEMENTS


@cache
def make_run(setup: Setup) -> Run:
    charter = founded_charter("secure" if setup.is_masked else "plain", countries=setup.countries)
    charter = change_charter(with_codec(charter, setup.codec), training={"fragments": 1})
    if setup.is_masked:
        aggregation = {"across_regions": setup.masks_across_regions} | masking_groups_of(setup.group_size)
        charter = change_charter(charter, aggregation=aggregation)
    return Run(shrink_charter(charter, setup.chunks, setup.chunk_elements))


@dataclass(frozen=True)
class MadeMean:
    """A sum or a result, with the inputs that its owner would show to a voter."""

    signed: wire.Sealed
    contributors: bytes
    inputs: MeanInputs

    @property
    def statement(self) -> wire.MeanMade:
        return wire.decode(self.signed.payload, wire.MeanMade)


@dataclass(frozen=True)
class HandRound:
    """The outcome of one all-reduce."""

    run: Run
    roster: Roster
    limits: MeanLimits | None
    recomputation: Recomputation
    means: list[MadeMean]
    results: list[wire.ChunkResult]
    mean_N: Vector
    """The decoded results."""

    def find_fault(self, mean: MadeMean) -> str:
        """Return what a voter holds against a mean after fetching its inputs, or "" if it has no objection."""
        statement = mean.statement
        encoded_list = mean.inputs.encoded_list
        try:
            owner = self.roster.index[mean.signed.author]
            verified = summing_scheme(self.run).verify_list(encoded_list, self.roster, statement.chunk, owner)
            fault = self.recomputation.find_fault(statement, MeanInputs(encoded_list, verified, mean.inputs.data))
        except (ProtocolError, UnverifiableError) as error:
            return str(error)
        if self.roster.bitmap(verified.indices) != mean.contributors:
            return "lists other contributors than it names"
        max_rms = 0.0 if self.limits is None else self.limits.max_rms(statement.chunk, mean.contributors)
        if statement.max_rms != MAX_QUANTISATION_GROWTH * max_rms:
            return "misstates its limit"
        return fault


class HandPeer:
    """What one peer keeps between rounds."""

    def __init__(self, run: Run, number: int, country: str, steps: int) -> None:
        self.number = number
        self.identity = peer_identity(number)
        self.tokens = steps * run.charter.training.batch_size * run.charter.training.sequence_length
        passport = passports.issue(
            MEMBER_KEYS[number], run.charter, self.identity.peer_id, country, CREATED_S + 10**6, CREATED_S
        )
        self.passport = passports.encode(passport)
        self.gate = Gate(region=passport.payload.region, label=Label.OPEN, min_contributors=run.min_members)
        self.judge = Judge(lambda _text: None, self.identity.peer_id)
        self.chunk_store = ChunkStore(run.max_chunk_bytes)
        self.residual_store = ChunkStore(int8_slot_bytes(run.grid))
        self.residual = Int8Chunks.zeros(run.grid, self.residual_store)
        self.auxiliary_residual = None if steps else AuxiliaryResidual(run.fragments, self.residual_store)


@dataclass(frozen=True)
class _Terms:
    """What all peers know about a round before its all-reduce."""

    run: Run
    roster: Roster
    plan: ReducePlan
    limits: MeanLimits | None
    ranges_K: Vector | None


class _Side:
    """One peer's side of one all-reduce, put together as `begin_reduction` and `Reduction` do."""

    def __init__(self, peer: HandPeer, terms: _Terms, x_N: Vector | None, secrets: Secrets | None) -> None:
        run = terms.run
        roster = terms.roster
        self.peer = peer
        self.index = roster.index[peer.identity.peer_id]
        self.offer = None if x_N is None else Offer(x_N, peer.tokens, ballots={roster.ballot})
        self.kept = KeptInputs(run, roster, peer.identity, hold=bytes, sample=frozenset())
        self.driver = None if secrets is None else self._make_driver(terms, secrets)
        self.sums = self._make_sums(terms, None if x_N is None else Contribution(x_N, make_permit()))
        self.inspector = Inspector(run, roster, terms.plan, terms.limits, peer.identity, on_refused=_fail)
        self.attempt = Attempt(
            run=run,
            roster=roster,
            plan=terms.plan,
            index=self.index,
            gate=peer.gate,
            delivery=self.sums.delivery,
            results=ChunkResults(run, roster, peer.chunk_store, lambda chunk: self.owner.on_result(chunk)),
            limit_s=1.0,
            sink=_fail,
            changed=Signal(),
            jobs=JobGroup(run.grid.length(0)),
            inspector=self.inspector,
            kept=self.kept,
        )

        self.tasks: list[asyncio.Task[None]] = []
        self.owner = self.sums.create_owner(self.attempt)
        self.owner.spawn = lambda work: self.tasks.append(asyncio.create_task(work))
        self.owner.open_chunks(c for c in range(run.grid.chunks) if terms.plan.scope(self.index, c, frozenset()))
        self.sums.begin(abandon=_fail, drop_peer=_fail)

    def _make_driver(self, terms: _Terms, secrets: Secrets) -> SecureSumDriver:
        assert terms.ranges_K is not None
        protocol = summing_scheme(terms.run).protocol
        return protocol.driver(
            run=terms.run,
            roster=terms.roster,
            plan=terms.plan,
            index=self.index,
            masking_groups=protocol.form_groups(terms.run, terms.roster, terms.plan, terms.ranges_K),
            ranges_K=terms.ranges_K,
            secrets=secrets,
            seal=lambda statement: wire.seal(self.peer.identity, statement),
            spend=lambda: asyncio.sleep(0),
            sink=_fail,
        )

    def _make_sums(self, terms: _Terms, contribution: Contribution | None) -> PlainSums:
        peer = self.peer
        if self.driver is not None:
            sums_type = summing_scheme(terms.run).protocol.sums
            return sums_type(terms.run, terms.roster, contribution, self.driver, peer.residual_store, self.kept)
        delivery = Delivery(terms.run, contribution, peer.residual_store)
        if peer.auxiliary_residual is not None:
            delivery.auxiliary_residual = peer.auxiliary_residual.begin(terms.roster.round)
        return PlainSums(delivery, GuardedOpenSums(terms.run, terms.roster, peer.judge, terms.limits, kept=self.kept))

    def next_frame(self, chunk: int, *, is_late: bool) -> UpwardFrame | None:
        """Return what this peer sends to the owner of a chunk, or None if its own sum is still open."""
        request = wire.GetReduced(self.attempt.roster.round, self.attempt.roster.ballot, (chunk,))
        if not self.owner.has_sum(chunk):
            return request if is_late or self.offer is None else self.attempt.encode_part(chunk)
        group_sum = self.owner.sums.get(chunk)
        return request if group_sum is not None and not any(group_sum.contributors) else group_sum

    def made(self, mean: Mean) -> list[MadeMean]:
        """Return one of this peer's means with its inputs, or nothing if it is a sum that no voter asks about."""
        assert mean.made is not None
        inputs = self.kept.of_mean(mean.chunk, wire.decode(mean.made.payload, wire.MeanMade).inputs)
        assert inputs is not None or mean.contributors == self.attempt.roster.bitmap([self.index])
        return [] if inputs is None else [MadeMean(mean.made, mean.contributors, inputs)]


def _fail(*reason: object) -> None:
    raise AssertionError(f"an honest peer was refused, or has failed: {reason}")


class HandSwarm:
    """The peers of one run. The seed decides the order in which frames arrive, and the masks."""

    def __init__(self, setup: Setup, seed: int = 0) -> None:
        self.run = make_run(setup)
        steps = setup.steps or (_USUAL_STEPS,) * len(setup.countries)
        self.peers = [
            HandPeer(self.run, number, country, steps[number]) for number, country in enumerate(setup.countries)
        ]
        self._random = np.random.default_rng(seed)
        self._round = 0
        self._lengths = Lengths()
        self._ranges_K = None
        if self.run.secure is not None:
            blocks = self.run.secure_codes.blocks(self.run.grid.elements)
            initial_K = np.full(blocks, self.run.secure.kappa * self.run.secure.initial_rms, np.float32)
            self._ranges_K = unpack_ranges(pack_ranges(initial_K), blocks)

    async def reduce(self, updates: Sequence[Vector], late: Collection[int] = ()) -> HandRound:
        """Average one update of each peer, and commit the results. The parts of the `late` peers reach no other owner.

        Auxiliary peers ignore their updates. No peer may be late for a secure sum.
        """
        run = self.run
        self._round += 1
        secrets = [None if run.secure is None else Secrets.fresh(self._random.bytes) for _ in self.peers]
        roster = self._sign_roster(secrets)
        scheme = summing_scheme(run)
        leaves = scheme.leaves(roster)
        plan = ReducePlan(roster, run.grid.chunks, run.charter.reduce.levels, run.min_members, leaves=leaves)
        limits = MeanLimits(run, roster, self._lengths) if run.secure is None else None
        terms = _Terms(run, roster, plan, limits, self._ranges_K)

        sides = [
            _Side(peer, terms, self._add_residual(peer, update_N), own_secrets)
            for peer, update_N, own_secrets in zip(self.peers, updates, secrets, strict=True)
        ]
        sides.sort(key=lambda side: side.index)
        means = await self._exchange(sides, late)

        results: list[wire.ChunkResult] = []
        for chunk in range(run.grid.chunks):
            (root,) = (side for side in sides if chunk in side.attempt.results)
            result = root.attempt.results[chunk]
            results.append(result)
            means += root.made(result)
            for side in sides:
                if side is not root:
                    await side.attempt.adopt(result, roster.peers[root.index])

        mean_N = np.concatenate(
            [run.result_codec.decode(entry.data, run.grid.length(entry.chunk)) for entry in results]
        )
        await self._commit(terms, sides, results, mean_N)
        ranges = None if terms.ranges_K is None else pack_ranges(terms.ranges_K)
        return HandRound(run, roster, limits, scheme.create_recomputation(roster, ranges), means, results, mean_N)

    def _sign_roster(self, secrets: Sequence[Secrets | None]) -> Roster:
        run = self.run
        leader = self.peers[0].identity
        ballot = wire.Ballot(1, leader.peer_id)
        base_digest = bytes.fromhex(run.charter.model.state_digest)
        idle_join = wire.Join(run.id, self._round, ballot, base_digest, b"", False, True, 0, 0, 0, None)
        joins = []
        for peer, own_secrets in zip(self.peers, secrets, strict=True):
            join = msgspec.structs.replace(
                idle_join,
                passport=peer.passport,
                contributes=peer.tokens > 0,
                is_auxiliary=peer.tokens == 0,
                tokens=peer.tokens,
                mask_key=b"" if own_secrets is None else own_secrets.mask_key,
            )
            joins.append(wire.seal(peer.identity, join))
        return read_roster(wire.seal(leader, wire.Roster(run.id, self._round, ballot, tuple(joins))), run, base_digest)

    def _add_residual(self, peer: HandPeer, update_N: Vector) -> Vector | None:
        if not peer.tokens:
            return None
        x_N = update_N.copy()
        for chunk in range(self.run.grid.chunks):
            peer.residual.add_to(chunk, x_N[self.run.grid.bounds(chunk)])
        return x_N

    async def _exchange(self, sides: list[_Side], late: Collection[int]) -> list[MadeMean]:
        """Deliver all frames and statements until every chunk has its result, and return the sums that were sent."""
        chunks = range(self.run.grid.chunks)
        routes = [(side, chunk, side.attempt.upstream(chunk)) for side in sides for chunk in chunks]
        shuffled = (routes[position] for position in self._random.permutation(len(routes)))
        waiting = [(side, chunk, sides[owner]) for side, chunk, owner in shuffled if owner is not None]
        lanes = {
            (side, other): side.driver.outboxes.open(other.index)
            for side, other in permutations(sides, 2)
            if side.driver is not None
        }

        sums: list[MadeMean] = []
        for _ in range(_MAX_PASSES):
            not_ready = []
            for side, chunk, receiver in waiting:
                frame = side.next_frame(chunk, is_late=side.peer.number in late)
                if frame is None:
                    not_ready.append((side, chunk, receiver))
                    continue
                if isinstance(frame, wire.Sum):
                    sums += side.made(frame)
                await receiver.owner.receive(side.index, chunk, frame)
                if isinstance(side.driver, UngroupedDriver) and isinstance(receiver.driver, UngroupedDriver):
                    side.driver.note_sent(receiver.index, chunk, frame.data)
                    receiver.driver.note_received(side.index, chunk, frame.data, lanes[receiver, side])
            waiting = not_ready

            for (side, receiver), statements in lanes.items():
                while receiver.driver is not None and not statements.empty():
                    receiver.driver.receive(side.index, statements.get_nowait())
            for side in sides:
                side.owner.close_complete_sums()
                await asyncio.gather(*side.tasks)
            await asyncio.sleep(0)
            if sum(len(side.attempt.results.digests()) for side in sides) == len(chunks):
                return sums
        raise AssertionError("the all-reduce does not end")

    async def _commit(self, terms: _Terms, sides: list[_Side], results: list[wire.ChunkResult], mean_N: Vector) -> None:
        run = self.run
        decided = make_decided(results, terms.roster)
        digests = decided.value.chunk_digests
        for side in sides:
            peer = side.peer
            side.sums.delivery.is_committed = True
            if peer.auxiliary_residual is not None:
                peer.auxiliary_residual.settle(digests)
            if side.offer is not None:
                reduction = HandReduction(terms.roster, terms.plan, side.index, side.sums.delivery)
                peer.residual.clear()
                await settle_residual(run, peer.identity.peer_id, side.offer, decided, reduction, peer.residual)
            side.sums.close()

        if terms.limits is not None:
            measured = sides[0].inspector.measured
            self._lengths = terms.limits.after(decided.value.contributors, [measured[digest] for digest in digests])
        if run.secure is not None:
            self._ranges_K = run.secure_codes.next_ranges(
                mean_N, kappa=run.secure.kappa, floor_rms=run.secure.floor_rms
            )
