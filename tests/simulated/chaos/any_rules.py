"""Random schedules under any rules: every due rule, secure sums, every quorum, auxiliary peers and rollbacks.

A rollback or quorum `available` may give up rounds, so these schedules demand less than `checks.py` of the past, and
the same of the end:

    one chain    all peers end on one chain, which verifies and replays
    one record   where a quorum decides, no two records follow the same one in the same term
    one sum      no update is opened in two secure sums, and no key of a mask is used twice
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import replace as with_values
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.records import Record, Value, value_digest
from swarm.charter.manifest import Admission, Charter, Quorum, RateDecay, SecureSum, Weights
from swarm.charter.needs import with_needs
from swarm.compat.charters import without_older_peers
from swarm.errors import NetworkError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.round.masking import Masking
from swarm.round.outcome import Offer
from tests.simulated.chaos import invariants
from tests.simulated.chaos.faults import MORE_ROUNDS, WITNESS, TimedSchedule
from tests.simulated.chaos.seeds import Outcome
from tests.simulated.chaos.shapes import Shape
from tests.simulated.steering import roll_back
from tests.simulation import Simulation, with_adaptive_outer_step

_ROUND_TOKENS = 3000


class AnyRulesSchedule(TimedSchedule):
    """It has the faults of `TimedSchedule`. All peers return at the end, since a secure sum needs three."""

    def draw_shape(self) -> Shape:
        draw = self.random
        self.due = self.draw_due()
        self.is_secure = draw.random() < 0.35
        self.quorum = "majority" if self.is_secure else self.draw_quorum()
        shape = Shape.draw(draw)
        if self.is_secure:  # a masking group needs three members
            return with_values(shape, codec="int8", result_codec="", levels=2, group_peers=None, chunk_elements=256)
        shape = shape.streamed(draw) if draw.random() < 0.1 else shape
        return with_values(shape, waits=shape.waits and draw.random() < 0.6)

    def draw_layout(self, draw: random.Random) -> Shape:
        if self.is_secure and draw.random() < 0.25:
            self.shape = with_values(self.shape, fragments=draw.choice((2, 3)))
        return super().draw_layout(draw)

    def draw_due(self) -> str:
        return self.random.choice(("steps", "steps", "tokens", "seconds"))

    def draw_quorum(self) -> str:
        return self.random.choice(("majority", "committee", "available"))

    def charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        self.draw_roles()
        self.has_witness &= self.quorum == "majority"
        made = self.shape.charter(self.genesis, witnesses if self.has_witness else ())
        training = made.training
        if self.due == "seconds":
            training = replace(training, round_seconds=self.random.choice((1.0, 3.0, 6.0)))
        elif self.due == "tokens":
            training = replace(training, target_tokens=_ROUND_TOKENS)
        made = replace(made, training=training, quorum=Quorum(kind=self.quorum))
        if self.is_secure:
            rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=self.shape.regions > 1)
            made = replace(made, aggregation=rule)
        elif self.due != "steps":
            made = replace(made, weights=Weights(policy="tokens"))
        if self.quorum == "committee":
            made = replace(made, members=made.members[:1], admission=Admission(kind="mixed"))
        elif self.quorum == "available":
            made = replace(made, admission=Admission(kind="open"))
        return self.for_release(with_needs(made))

    def for_release(self, charter: Charter) -> Charter:
        """Half of the charters could be an earlier release's."""
        return without_older_peers(charter) if self.random.random() < 0.5 else charter

    def draw_roles(self) -> None:
        peers = self.genesis + len(self.newcomers)
        least = {1, 2, 3} if self.is_secure else {1}
        self.newcomers += range(peers, max(least) + 1)
        peers = max(peers, max(least) + 1)
        self.auxiliary = {n for n in range(peers) if n not in least and self.random.random() < (0.15 if n else 0.4)}
        self.undialable -= least  # a region without a dialable peer contributes to no sum

    async def spoil_means(self) -> None:
        if not self.is_secure:  # nothing checks the lengths of secure sums
            await super().spoil_means()

    def deeds(self) -> list[Callable[[], Awaitable[None]]]:
        return [*super().deeds(), *[self.rollback] * 2]

    async def rollback(self) -> None:
        await asyncio.sleep(self.random.uniform(5.0, 30.0))
        sim = self.sim
        founder = 90 + self.kinds["rollback"]
        known = [number for number in sim.peers if sim.is_alive(number) and sim.committed(number) > 1]
        if not (known := [number for number in known if number not in self.undialable]):
            return
        through = self.random.choice(known)
        wanted = self.random.randrange(sim.committed(through))
        if self.kinds["rollback"] and self.charter_has_plain_terms:
            return  # two restarts of one term have no order there
        self.strike("rollback", f"to round {wanted} or earlier, through {through}")
        with suppress(NetworkError, StateError):  # the founder's command may fail like any peer
            await roll_back(sim, wanted, or_earlier=True, through=through, founder=founder)

    @property
    def charter_has_plain_terms(self) -> bool:
        return without_older_peers(self.sim.charter) != self.sim.charter

    def causes_of_refusals(self) -> list[str]:
        """A peer that has not heard of a rollback, or of a heavier chain, still speaks of the rounds of its own."""
        given_up = ["which the founders' restart", "follows another history", "a round that is not near"]
        causes = super().causes_of_refusals()
        if self.quorum == "available":  # each chain has its own leaders
            return [*causes, *given_up, "a ballot that no attempt"]
        return causes + (given_up if self.kinds["rollback"] else [])

    def _can_go_on(self, alive: set[int]) -> bool:
        return False

    async def run(self) -> Outcome:
        self.sim.reseeds_restarted_trainers = True
        seeded = partial(SecurePeerState, random=random.Random(f"masks {self.seed}").randbytes)  # for replays
        with _each_mask_once(), patch("swarm.round.aggregation.SecurePeerState", seeded):
            return await super().run()

    async def recover(self, live: list[int]) -> int:
        """Waits until all peers are on one chain, and its last rounds have counted every trainer that can count."""
        sim = self.sim
        began = {number: len(self.sim.peers[number].event_log) for number in live}
        while not (_has_rounds(sim, began) and len({_head(sim, number) for number in live}) == 1):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        return sim.committed(live[0])

    def check(self) -> None:
        sim = self.sim
        invariants.check_bugs(sim)
        chains = [
            [decided for _, decided in walk_stored_chain(sim.run_info, peer.store.load_record)]
            for number, peer in sim.peers.items()
            if number != WITNESS
        ]
        longest = max(chains, key=len)
        for chain in chains:
            assert [each.digest for each in chain] == [each.digest for each in longest[: len(chain)]], "two chains"
        invariants.check_replay(sim, longest)
        if self.quorum == "available":
            return
        _check_one_record(sim)
        if not self.kinds["rollback"]:
            sim.check()


class AdaptiveSchedule(AnyRulesSchedule):
    """The same with the outer step of `tapestry found`, and a decay that may begin among the faults."""

    def for_release(self, charter: Charter) -> Charter:
        tokens = self.random.choice((0, 100_000, 400_000))
        return with_adaptive_outer_step(
            charter, RateDecay(from_round=self.random.randrange(12), rounds=100, tokens=tokens)
        )


def _head(sim: Simulation, number: int) -> bytes | int:
    engine = sim.peers[number].engine
    return number if engine is None or engine.ctx is None or engine.ctx.inbox.restarts else engine.head.record_digest


def _has_rounds(sim: Simulation, began: dict[int, int]) -> bool:
    """Return whether each peer has since committed a few rounds of updates, and been in one's roster."""
    for number, first in began.items():
        peer = sim.peers[number]
        rounds = [event for event in peer.event_log[first:] if isinstance(event, events.RoundCommitted)]
        if len(rounds) < MORE_ROUNDS or not any(peer.id in event.peers for event in rounds):
            return False
    return True


def _check_one_record(sim: Simulation) -> None:
    after: dict[tuple[bytes, int], bytes] = {}
    for data in {data for peer in sim.peers.values() for data in peer.disk.records}:
        record = wire.decode(data, Record)
        value = wire.decode(record.value, Value)
        term = wire.unseal(record.votes[0], wire.Vote).ballot.term
        digest = value_digest(record.value)
        assert after.setdefault((value.previous, term), digest) == digest, f"two records of round {value.round}"


@contextmanager
def _each_mask_once() -> Generator[None]:
    opened = set[bytes]()
    keys = set[bytes]()
    make = Masking.make_driver

    def watched(masking: Masking, offer: Offer | None) -> SecureSumDriver:
        stage = make(masking, offer)
        if offer is None or stage.secrets is None:
            return stage
        secrets = {stage.secrets.mask_key, stage.secrets.seed}
        spend = stage.spend
        assert keys.isdisjoint(secrets), "a mask is used twice"
        keys.update(secrets)

        async def spend_once() -> None:
            update = offer.x_N[:].tobytes()
            await spend()
            assert update not in opened or not any(update), "one update is opened in two secure sums"
            opened.add(update)

        stage.spend = spend_once
        return stage

    with patch.object(Masking, "make_driver", watched):
        yield
