"""Plays a schedule in which a member behaves arbitrarily from the first round to the last.

A schedule has `STORMS` storms. In each, the honest peers are killed, frozen and partitioned. Then they are all started
again and connected, and within `RESUME_LIMIT_S` each of them must commit `RESUMED_ROUNDS` new rounds in which
at least half of the chunks count an honest update. The faulty peers are never cut off. They draw a new mood
(`moods.py`) at every change between storm and calm, and keep it for as long as the calm lasts, so that waiting for them
to relent cannot pass for progress.

That also holds with secure sums, which the faulty member spoils in every mood (`sum_spoiler.py`).
"""

import asyncio
import random
from collections import Counter
from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np

from benchmarks.memory_network import Link, MemoryNetwork, run_virtual
from benchmarks.seeded_masks import seeded_masks
from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from tests.simulated.chaos.arbitrary.adversary import Adversary
from tests.simulated.chaos.arbitrary.safety import SafetyWatch
from tests.simulated.chaos.arbitrary.swarms import ROUND_S, Swarm
from tests.simulated.chaos.faults import WITNESS, Fault, Schedule, count_down
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.chaos.seeds import Outcome
from tests.simulated.swarm_helpers import contributors_by_chunk, frame_kind, id_of, ids_of, partition, swarm_events
from tests.simulation import FakeTrainer, Simulation

STORMS = 2
STORM_S = 10.0
RESUMED_ROUNDS = 2
RESUME_LIMIT_S = 240.0
"""Virtual seconds. A faulty leader can keep its followers waiting for 39 s, and may lead two attempts in a row."""
_SHARE_OF_STORMS_ON_VOTES = 0.4
"""In these storms, the only fault is that votes are interrupted. Among other faults, few attempts get as far."""
_INNER_STEPS = 8
_UPDATE_RMS = 0.01
_RATES_BPS = (0, 20_000_000, 100_000_000)


class _BridgedNetwork(MemoryNetwork):
    """A network whose partitions do not stop the faulty peers, which can therefore tell each side its own story."""

    def __init__(self, seed: int, link: Link, faulty: Set[PeerId]) -> None:
        super().__init__(seed, link)
        self._faulty = faulty

    def connected(self, a: PeerId, b: PeerId) -> bool:
        return a in self._faulty or b in self._faulty or super().connected(a, b)


@dataclass
class _Ambush:
    """Waits for an honest peer to send a frame of one kind, and then cuts off the recipient before it arrives."""

    kind: str
    victim: "asyncio.Future[int]"


class ArbitrarySchedule(Schedule):
    """One seed's swarm, its faulty members, and the faults of the honest ones. `sim` has only the honest peers."""

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.swarm = Swarm.draw(self.random)
        self._numbers = [*self.swarm.honest, WITNESS] if self.swarm.has_witness else self.swarm.honest
        self._number_of = {id_of(number): number for number in self._numbers}
        self.sim = self._make_simulation()
        self._adversary = Adversary(self.sim, self.swarm, random.Random(f"adversary {self.seed}"), self._report_deed)
        self._safety = SafetyWatch(self.sim, self.swarm)

        self.frame_triggers = []
        self.write_triggers = []
        self._ambushes: list[_Ambush] = []
        self.sim.network.on_frame = self._on_frame
        self.sim.on_write = lambda number: count_down(self.write_triggers, number)

    def _make_simulation(self) -> Simulation:
        rng = self.random
        sim = Simulation(self.swarm.make_charter(self.seed), seed=self.seed)
        latency_s = rng.choice((0.002, 0.01, 0.04))
        link = Link(min_latency_s=latency_s / 4, max_latency_s=latency_s, bytes_per_s=1e6)
        sim.network = _BridgedNetwork(self.seed, link, ids_of(self.swarm.faulty))
        if rng.random() < 0.3:
            for number in self.swarm.peers:
                sim.network.declare_rates(id_of(number), rng.choice(_RATES_BPS), rng.choice(_RATES_BPS))

        # In timed rounds, the trainer's last step must end within the grace time.
        step_s = ROUND_S / 4 if self.swarm.is_timed else ROUND_S
        sim.training_s = lambda: rng.uniform(0.5, 1.0) * step_s
        sim.write_s = lambda: rng.uniform(0.0, 0.004)
        sim.may_give_up = True
        sim.reseeds_restarted_trainers = True
        return sim

    # --- playing ------------------------------------------------------------------------------------------------------

    def play(self) -> Outcome:
        """Play the schedule on a loop of its own, and raise AssertionError if a check fails."""
        # The patches are made outside the loop, so that they are undone even if a time limit abandons its tasks.
        with (
            patch.object(FakeTrainer, "make_update", _make_update),
            seeded_masks(f"masks {self.seed}"),
            self._safety.watching_signatures(),
            self._adversary.corrupting_nodes(),
        ):
            return run_virtual(self.run())

    async def run(self) -> Outcome:
        self.log(f"{self.swarm}; ids end in {[id_of(number)[-4:] for number in self.swarm.peers]}")
        try:
            self._adversary.start()
            await self._start_honest_peers()
            recoveries_s = []
            for _ in range(STORMS):
                await self._storm()
                recoveries_s.append(await self._calm())
        except AssertionError:
            self._safety.check()  # a fork or a bug explains a stall better than the stall itself
            raise
        self._adversary.stop()
        await self.sim.finish()
        self._safety.check()

        counts = {
            "swarms": Counter(self.swarm.features),
            "faulty_peers": self._adversary.tamperer.deeds,
            "honest_peers": self._count_reactions(),
        }
        rounds = self._last_round()
        return Outcome(self.fault_log, self.fault_counts, rounds, max(recoveries_s), self.events_digest, counts)

    async def _storm(self) -> None:
        self.log(f"storm: {self._adversary.change_mood()}")
        if self.random.random() < _SHARE_OF_STORMS_ON_VOTES:
            faults: list[Fault] = [self._interrupt_votes]
        else:
            faults = [self.random.choice(self.possible_faults()) for _ in range(self.random.randint(1, 4))]
        with suppress(TimeoutError):
            async with asyncio.timeout(STORM_S):
                await asyncio.gather(asyncio.sleep(ROUND_S), *(fault() for fault in faults))

    async def _calm(self) -> float:
        """End the honest peers' faults, wait for rounds to resume, and return how long that took."""
        network = self.sim.network
        self.frame_triggers.clear()
        self.write_triggers.clear()
        self._ambushes.clear()
        network.heal()
        for number in self._numbers:
            network.thaw(id_of(number))
            network.slow(id_of(number), 1.0)
        self.log(f"calm: {self._adversary.change_mood()}")

        loop = asyncio.get_running_loop()
        began_s = loop.time()
        first_round = self._last_round() + 1
        while min(self._useful_rounds(number, first_round) for number in self.swarm.honest) < RESUMED_ROUNDS:
            check_bugs(self.sim)
            heads = {number: self.sim.committed(number) for number in self.swarm.honest}
            assert loop.time() - began_s < RESUME_LIMIT_S, (
                f"no progress in {RESUME_LIMIT_S:.0f} s since round {first_round - 1}: {heads}"
            )
            await self._start_honest_peers()
            await asyncio.sleep(0.5)
        return loop.time() - began_s

    def _last_round(self) -> int:
        return max(self.sim.committed(number) for number in self.swarm.honest)

    def _useful_rounds(self, number: int, first_round: int) -> int:
        """Return how many rounds from `first_round` on a peer has committed that train at least half of the chunks."""
        count = 0
        for round_number in range(first_round, self.sim.committed(number) + 1):
            chunks = contributors_by_chunk(self.sim.decided(number, round_number))
            trained = [peers for peers in chunks if not peers.isdisjoint(self._number_of)]
            if trained and 2 * len(trained) >= len(chunks):
                count += 1
        return count

    def _count_reactions(self) -> Counter[str]:
        """Count how the honest peers have reacted, which shows that the faults have reached them."""
        sim = self.sim
        return Counter(
            {
                "frames refused": len(swarm_events(sim, events.FrameRefused)),
                "attempts aborted": len(swarm_events(sim, events.RoundAborted)),
                "attempts in doubt": len(swarm_events(sim, events.RoundInDoubt)),
                "faulty owners and leaders named": len(swarm_events(sim, events.OwnerRefused)),
                "evidence files": sum(len(peer.store.evidence_names()) for peer in sim.peers.values()),
            }
        )

    async def _start_honest_peers(self) -> None:
        for number in self._numbers:
            if number not in self.sim.peers or not self.sim.is_alive(number):
                await self.start_peer(number)

    async def start_peer(self, number: int) -> None:
        if number == WITNESS:
            await self.sim.start_witness(number)
            return
        is_dialable = number not in self.swarm.undialable
        peer = await self.sim.start(number, dialable=is_dialable, jurisdiction=self.swarm.country_of(number))
        peer.on_event = lambda event: self._report(f"{asyncio.get_running_loop().time():8.3f}    {number} {event}")

    def _report_deed(self, text: str) -> None:
        self._report(f"{asyncio.get_running_loop().time():8.3f}    ! {text}")

    # --- the honest peers' faults -------------------------------------------------------------------------------------

    def possible_faults(self) -> list[Fault]:
        common = [self.kill_at_frame, self.kill_at_write, self.partition, self.cut_off_while_voting]
        return [*common, *common, self.kill_everybody, self.freeze, self.slow_link]

    def draw_peer(self) -> int:
        return self.random.choice(self._numbers)

    def draw_duration_s(self, max_s: float) -> float:
        return super().draw_duration_s(min(max_s, STORM_S / 2))

    async def _interrupt_votes(self) -> None:
        """Interrupt several attempts in a row, so that a faulty peer gets to lead voters that are locked."""
        for _ in range(self.random.randint(2, 5)):
            await self.cut_off_while_voting()

    async def cut_off_while_voting(self) -> None:
        """Cut a peer off in the middle of a vote, which leaves some voters locked. Random moments rarely hit one."""
        rng = self.random
        kind = rng.choices(("CastVote", "CastEndorsement", "EndorsementsAre", "Committed"), weights=(5, 1, 1, 1))[0]
        ambush = _Ambush(kind, asyncio.get_running_loop().create_future())
        self._ambushes.append(ambush)
        victim = await ambush.victim
        self.log_fault("cut off while voting", f"{victim} before a {kind}")
        # Mostly only the open streams break, so that the next attempt has everybody.
        await asyncio.sleep(rng.choice((0.0, 0.0, rng.uniform(0.0, 2 * ROUND_S))))
        self.log("heal")
        self.sim.network.heal()

    def _on_frame(self, source: PeerId, target: PeerId, data: bytes) -> None:
        self._safety.on_frame(source, target, data)
        count_down(self.frame_triggers, self._number_of.get(source, -1))
        if not self._ambushes or source not in self._number_of or target not in self._number_of:
            return
        ambush = self._ambushes[0]
        if ambush.kind == frame_kind(data) and not ambush.victim.done():
            self._ambushes.remove(ambush)
            partition(self.sim, [self._number_of[target]])
            ambush.victim.set_result(self._number_of[target])


def _make_update(trainer: FakeTrainer, head: Head) -> Update:
    """Return an update of the size that `found` plans for: a direction that all peers share, plus noise."""
    size = head.base_N.size
    direction_N = np.sign(np.sin(np.arange(size, dtype=np.float32)))
    noise_N = trainer._random.standard_normal(size, dtype=np.float32)
    training = head.rules.charter.training
    tokens = _INNER_STEPS * training.batch_size * training.sequence_length
    update_N = np.float32(_UPDATE_RMS) * (np.float32(0.3) * direction_N + noise_N)
    return Update(update_N, tokens, step_s=ROUND_S / _INNER_STEPS)
