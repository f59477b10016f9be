"""Fault schedules under any rules: rounds due by steps, tokens or seconds, every quorum, secure sums and rollbacks.

A rollback, or the quorum `available` (under which both sides of a partition continue), may abandon committed rounds.
These schedules therefore cannot always demand all of `invariants.py`. They do always check that:

- all peers end on one chain, which verifies and replays;
- where a quorum decides, no two records follow the same record in the same term;
- no update is opened in two secure sums, and no key of a mask is used twice.
"""

import asyncio
import random
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from unittest.mock import patch

from benchmarks.seeded_masks import seeded_masks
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
from swarm.round.masking import Masking
from swarm.round.outcome import Offer
from tests.governing import change_charter
from tests.legacy_charters import with_adaptive_outer_step
from tests.simulated.chaos import invariants
from tests.simulated.chaos.faults import MORE_ROUNDS, WITNESS, Fault, TimedSchedule
from tests.simulated.chaos.seeds import Outcome
from tests.simulated.chaos.shapes import Shape
from tests.simulated.steering import roll_back
from tests.simulation import Simulation

_ROUND_TOKENS = 3000
_FIRST_FOUNDER = 90
"""Each rollback command takes a new peer number, beginning with this one."""


class AnyRulesSchedule(TimedSchedule):
    """A schedule with random rules, the faults of `TimedSchedule`, and rollbacks."""

    def draw_shape(self) -> Shape:
        rng = self.random
        self.due = self.draw_due()
        self.is_secure = rng.random() < 0.35
        self.quorum = "majority" if self.is_secure else self.draw_quorum()
        shape = Shape.draw(rng)
        if self.is_secure:
            # There are no cohorts, because a masking group needs three members.
            return replace(shape, codec="int8", result_codec="", levels=2, group_peers=None, chunk_elements=256)
        if rng.random() < 0.1:
            shape = shape.draw_streaming(rng)
        return replace(shape, waits=shape.waits and rng.random() < 0.6)

    def draw_layout(self, rng: random.Random) -> Shape:
        if self.is_secure and rng.random() < 0.25:
            self.shape = replace(self.shape, fragments=rng.choice((2, 3)))
        return super().draw_layout(rng)

    def draw_due(self) -> str:
        """Draw what makes a round due."""
        return self.random.choice(("steps", "steps", "tokens", "seconds"))

    def draw_quorum(self) -> str:
        return self.random.choice(("majority", "committee", "available"))

    def draw_charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        self.draw_roles()
        if self.quorum != "majority":
            self.has_witness = False
            witnesses = ()
        charter = self.shape.make_charter(self.genesis_peers, witnesses)

        if self.due == "seconds":
            charter = change_charter(charter, training={"round_seconds": self.random.choice((1.0, 3.0, 6.0))})
        elif self.due == "tokens":
            charter = change_charter(charter, training={"target_tokens": _ROUND_TOKENS})

        if self.is_secure:
            secure_sum = SecureSum(block_elements=64, initial_rms=0.1, across_regions=self.shape.regions > 1)
            charter = change_charter(charter, aggregation=secure_sum)
        elif self.due != "steps":
            charter = change_charter(charter, weights=Weights(policy="tokens"))

        charter = change_charter(charter, quorum=Quorum(kind=self.quorum))
        if self.quorum == "committee":
            charter = change_charter(charter, members=charter.members[:1], admission=Admission(kind="mixed"))
        elif self.quorum == "available":
            charter = change_charter(charter, admission=Admission(kind="open"))
        return self.finish_charter(with_needs(charter))

    def finish_charter(self, charter: Charter) -> Charter:
        """Exclude earlier releases from half of the charters. The others could have been written by one."""
        return without_older_peers(charter) if self.random.random() < 0.5 else charter

    def draw_roles(self) -> None:
        """Draw the auxiliary peers, leaving enough dialable trainers for a sum."""
        required_trainers = {1, 2, 3} if self.is_secure else {1}
        drawn_peers = self.genesis_peers + len(self.newcomers)
        peers = max(drawn_peers, max(required_trainers) + 1)
        self.newcomers += range(drawn_peers, peers)

        others = [number for number in range(peers) if number not in required_trainers]
        self.auxiliary = {number for number in others if self.random.random() < (0.4 if number == 0 else 0.15)}
        self.undialable -= required_trainers  # a region without a dialable peer contributes to no sum

    async def run(self) -> Outcome:
        self.sim.reseeds_restarted_trainers = True
        with _forbid_reused_masks(), seeded_masks(f"masks {self.seed}"):
            return await super().run()

    async def spoil_means(self) -> None:
        if not self.is_secure:  # nothing checks the lengths of secure sums
            await super().spoil_means()

    def possible_faults(self) -> list[Fault]:
        return super().possible_faults() + [self.roll_back] * 2

    async def roll_back(self) -> None:
        await asyncio.sleep(self.random.uniform(5.0, 30.0))
        await self.roll_back_now()

    async def roll_back_now(self) -> None:
        """Let the founder roll the run back to a random round."""
        sim = self.sim
        dialable = [number for number in sim.peers if sim.is_alive(number) and number not in self.undialable]
        contacts = [number for number in dialable if sim.committed(number) > 1]
        if not contacts:
            return
        contact = self.random.choice(contacts)
        wanted = self.random.randrange(sim.committed(contact))

        earlier_rollbacks = self.fault_counts["rollback"]
        if earlier_rollbacks and without_older_peers(sim.charter) != sim.charter:
            return  # under a charter that admits earlier releases, two restarts of one term have no order
        self.log_fault("rollback", f"to round {wanted} or earlier, through {contact}")
        with suppress(NetworkError, StateError):  # the founder's command may fail like any peer
            await roll_back(sim, wanted, or_earlier=True, through=contact, founder=_FIRST_FOUNDER + earlier_rollbacks)

    def expected_refusals(self) -> list[str]:
        reasons = super().expected_refusals()
        # A peer that has not yet heard of a rollback, or of a heavier chain, still sends frames of its own chain.
        if self.quorum == "available" or self.fault_counts["rollback"]:
            reasons += ["which the founders' restart", "follows another history", "a round that is not near"]
        if self.quorum == "available":
            reasons.append("a ballot that no attempt")  # each chain has its own leaders
        return reasons

    def can_continue_with(self, alive: set[int]) -> bool:
        """Return False, so that all peers come back at the end. A secure sum needs three of them."""
        return False

    async def wait_for_recovery(self, live: list[int]) -> int:
        """Wait until all peers are on one chain, and each has been in the roster of one of a few more rounds."""
        sim = self.sim
        earlier_events = {number: len(sim.peers[number].event_log) for number in live}
        while not (_have_all_rejoined(sim, earlier_events) and _have_one_head(sim, live)):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        return sim.committed(live[0])

    def check_invariants(self) -> None:
        invariants.check_bugs(self.sim)
        _check_one_chain(self.sim)
        if self.quorum == "available":
            return
        _check_one_successor_per_term(self.sim)
        if not self.fault_counts["rollback"]:
            self.sim.check()


class AdaptiveSchedule(AnyRulesSchedule):
    """A schedule with the outer step of `tapestry found`, and a learning rate decay that may begin among the faults."""

    def finish_charter(self, charter: Charter) -> Charter:
        tokens = self.random.choice((0, 100_000, 400_000))
        decay = RateDecay(from_round=self.random.randrange(12), rounds=100, tokens=tokens)
        return with_adaptive_outer_step(charter, decay)


def _have_one_head(sim: Simulation, live: list[int]) -> bool:
    """Return whether all live peers have the same last record, and none is about to apply a rollback."""
    heads = set()
    for number in live:
        engine = sim.peers[number].engine
        if engine is None or engine.ctx is None or engine.ctx.inbox.restarts:
            return False
        heads.add(engine.head.record_digest)
    return len(heads) == 1


def _have_all_rejoined(sim: Simulation, earlier_events: dict[int, int]) -> bool:
    """Return whether each peer has, after its earlier events, committed a few rounds and been in one's roster."""
    for number, skipped in earlier_events.items():
        peer = sim.peers[number]
        commits = [event for event in peer.event_log[skipped:] if isinstance(event, events.RoundCommitted)]
        if len(commits) < MORE_ROUNDS or not any(peer.id in commit.peers for commit in commits):
            return False
    return True


def _check_one_chain(sim: Simulation) -> None:
    """Check that every peer's chain is the beginning of the longest one, and that this one replays."""
    chains = []
    for number, peer in sim.peers.items():
        if number != WITNESS:
            chains.append([decided for _, decided in walk_stored_chain(sim.run_info, peer.store.load_record)])
    longest = max(chains, key=len)
    for chain in chains:
        for own, other in zip(chain, longest, strict=False):
            assert own.digest == other.digest, "two chains"
    invariants.check_replay(sim, longest)


def _check_one_successor_per_term(sim: Simulation) -> None:
    """Check all records that were ever written, including those that a rollback has abandoned."""
    encoded_records = set[bytes]()
    for peer in sim.peers.values():
        encoded_records.update(peer.disk.records)

    successors: dict[tuple[bytes, int], bytes] = {}
    for data in encoded_records:
        record = wire.decode(data, Record)
        value = wire.decode(record.value, Value)
        term = wire.unseal(record.votes[0], wire.Vote).ballot.term
        digest = value_digest(record.value)
        assert successors.setdefault((value.previous, term), digest) == digest, f"two records of round {value.round}"


@contextmanager
def _forbid_reused_masks() -> Generator[None]:
    """Fail as soon as a peer reuses a mask's secret, or lets one update be opened in two secure sums."""
    opened_updates = set[bytes]()
    used_secrets = set[bytes]()
    real_make_driver = Masking.make_driver

    def make_driver(masking: Masking, offer: Offer | None) -> SecureSumDriver:
        driver = real_make_driver(masking, offer)
        if offer is None or driver.secrets is None:
            return driver
        secrets = {driver.secrets.mask_key, driver.secrets.seed}
        assert used_secrets.isdisjoint(secrets), "a mask is used twice"
        used_secrets.update(secrets)
        real_spend = driver.spend

        async def spend_once() -> None:
            update = offer.x_N[:].tobytes()
            await real_spend()
            is_zero = not any(update)
            assert is_zero or update not in opened_updates, "one update is opened in two secure sums"
            opened_updates.add(update)

        driver.spend = spend_once
        return driver

    with patch.object(Masking, "make_driver", make_driver):
        yield
