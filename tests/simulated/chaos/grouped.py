"""Fault schedules for secure sums in groups, in which peers drop out in every phase of a sum (`secure_phases.py`).

A peer drops out by being killed, by hanging, or by losing its link to one other peer, and a rollback may follow at
once. The faults of `any_rules.py` strike as well. Beyond the checks of that file, these schedules demand that:

- no self-mask goes out before everybody on its list has signed that list (`secure_tap.py`);
- every committed chunk is the mean of exactly what its contributors have put in;
- after the faults, every trainer counts again in all chunks of some round, unless its region has too few members.
"""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.records import Decided
from swarm.charter.manifest import MEASURED_DEADLINES, Charter
from swarm.charter.needs import with_needs
from swarm.charter.rules import SECURE_MEMBERS
from swarm.compat.charters import without_older_peers
from swarm.identity.peer_id import PeerId
from swarm.reduce.grouping import divide_roster
from tests.governing import change_charter
from tests.simulated.chaos.any_rules import AnyRulesSchedule
from tests.simulated.chaos.faults import WITNESS, Fault
from tests.simulated.chaos.secure_phases import Ambush, CuttableNetwork, Phase, Role, Victim
from tests.simulated.chaos.secure_tap import SecureSumTap, record_quantised_parts
from tests.simulated.chaos.seeds import Outcome
from tests.simulated.chaos.shapes import Shape
from tests.simulated.swarm_helpers import contributors_by_chunk, id_of, ids_of, swarm_events
from tests.simulation import Simulation

MAX_AWAY_S = 30.0
_PATIENCE_S = 3.0
"""How long an ambush waits for its role, and then for any role. Some rosters lack a role, or never reach a phase."""
_FAULTS_PER_OTHER_FAULT = 3
_ROLLBACK_CHANCE = 0.1
_PEERS_FOR_TWO_GROUPS = 6


class GroupedSchedule(AnyRulesSchedule):
    """A schedule with 4 to 9 peers, whose charter has `aggregation.group_size`."""

    def draw_shape(self) -> Shape:
        rng = self.random
        self.due = self.draw_due()
        self.is_secure = True
        self.quorum = "majority"
        self._peer_count = rng.choice((4, 5, 5, 6, 7, 8, WITNESS))
        can_divide = self._peer_count >= _PEERS_FOR_TWO_GROUPS
        self._group_size = rng.choice((3, 4, 4, 16)) if can_divide else 16
        self._is_by_region = can_divide and rng.random() < 0.25
        return Shape(
            codec=rng.choice(("float32", "float32", "int8")),
            levels=2,
            regions=2 if self._is_by_region else rng.randint(1, 3),
            chunk_elements=rng.choice((128, 256, 256, 640)),
            group_peers=None,
            has_rates=rng.random() < 0.3,
            result_codec="",
            is_guarded=False,
            waits=rng.random() < 0.5,
        )

    def draw_layout(self, rng: random.Random) -> Shape:
        return self.shape

    def _draw_peers(self) -> None:
        rng = self.random
        if rng.random() < 0.1:
            self.shape = replace(self.shape, fragments=2, layout=rng.choice(("strided", "contiguous")))
        self.genesis_peers = self._peer_count - rng.choice((0, 0, 1))
        self.newcomers = list(range(self.genesis_peers, self._peer_count))
        self.has_witness = False
        self.undialable = {number for number in range(1, self._peer_count) if rng.random() < 0.25}

    def draw_roles(self) -> None:
        super().draw_roles()
        if self._is_by_region:  # the second region, with the odd peers, always has enough trainers
            self.auxiliary.discard(5)

    def finish_charter(self, charter: Charter) -> Charter:
        aggregation = {"group_size": self._group_size, "across_regions": not self._is_by_region}
        charter = change_charter(charter, aggregation=aggregation, reduce={"verified": True})
        if self.random.random() < 0.6:
            charter = change_charter(charter, deadlines={"slowest_bps": MEASURED_DEADLINES.slowest_bps})
        return without_older_peers(with_needs(charter))

    def _make_simulation(self) -> Simulation:
        sim = super()._make_simulation()
        self._network = CuttableNetwork(self.seed, sim.network.link)
        self._network.rates_bps = sim.network.rates_bps
        self._network.on_frame = self._on_frame
        sim.network = self._network
        self._tap = SecureSumTap(sim)
        self._ambushes: list[Ambush] = []
        self._dropouts = Counter[str]()
        return sim

    async def run(self) -> Outcome:
        with pytest.MonkeyPatch.context() as patch:
            self._quantised = record_quantised_parts(patch)
            outcome = await super().run()
        failures = Counter(str(event.code) for event in swarm_events(self.sim, events.SecureSumEnded))
        counts = {"swarms": Counter(self._features()), "dropouts": self._dropouts, "failed_sums": failures}
        return replace(outcome, counts=counts)

    def _features(self) -> list[str]:
        charter = self.sim.charter
        rosters = [decided.roster for decided in self._longest_chain()]
        has_several_groups = any(len(divide_roster(self.sim.run_info, roster).leaves) > 1 for roster in rosters)
        return [
            "several groups" if has_several_groups else "one group",
            "masks by region" if self._is_by_region else "masks across regions",
            "trainers wait" if charter.training.waits else "trainers do not wait",
            "scaled deadlines" if charter.deadlines.are_scaled else "fixed deadlines",
        ]

    # --- dropouts -----------------------------------------------------------------------------------------------------

    def possible_faults(self) -> list[Fault]:
        other_faults = super().possible_faults()
        return other_faults + [self.drop_out] * (_FAULTS_PER_OTHER_FAULT * len(other_faults))

    async def drop_out(self) -> None:
        """Make one or two peers drop out of secure sums, one after the other."""
        for _ in range(self.random.randint(1, 2)):
            await asyncio.sleep(self.draw_duration_s(10.0))
            await self.drop_out_in(self.random.choice(list(Phase)))

    async def drop_out_in(self, phase: Phase) -> None:
        """Make a peer drop out in this phase, if one gets there soon, and bring it back later."""
        rng = self.random
        manner = rng.choice(("kill", "hang", "cut link"))
        victims: asyncio.Queue[Victim] = asyncio.Queue()

        def strike(victim: Victim) -> None:
            self._strike(victim, manner, phase)
            victims.put_nowait(victim)

        victim = await self._lie_in_wait(Ambush(phase, {rng.choice(list(Role))}, strike, rng.randint(0, 2)), victims)
        if victim is None:
            return
        if rng.random() < _ROLLBACK_CHANCE:
            await asyncio.gather(self._return(victim, manner), self.roll_back_now())
        else:
            await self._return(victim, manner)

    async def _lie_in_wait(self, ambush: Ambush, victims: "asyncio.Queue[Victim]") -> Victim | None:
        self._ambushes.append(ambush)
        try:
            for roles in (ambush.roles, set(Role)):
                ambush.roles = roles
                with suppress(TimeoutError):
                    return await asyncio.wait_for(victims.get(), _PATIENCE_S)
            return None
        finally:
            self._ambushes.remove(ambush)

    def _strike(self, victim: Victim, manner: str, phase: Phase) -> None:
        self.log_fault(
            f"dropout by {manner}", f"{victim.number}, {victim.role}, {phase}, sending to {victim.recipient}"
        )
        self._dropouts.update((str(phase), str(victim.role), manner))
        match manner:
            case "kill":
                self.sim.kill(victim.number)
            case "hang":
                self._network.freeze(id_of(victim.number))
            case _:
                self._network.cut(id_of(victim.number), id_of(victim.recipient))

    async def _return(self, victim: Victim, manner: str) -> None:
        await asyncio.sleep(self.draw_duration_s(MAX_AWAY_S))
        self.log(f"{victim.number} is back")
        match manner:
            case "kill":
                await self.restart_if_dead(victim.number)
            case "hang":
                self._network.thaw(id_of(victim.number))
            case _:
                self._network.mend(id_of(victim.number), id_of(victim.recipient))

    def _on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        if not self._network.is_alive(source):
            return  # a task of a killed peer takes its last step, and this frame goes nowhere
        self._tap.on_frame(source, target, frame)
        for ambush in self._ambushes:
            ambush.on_frame(self.sim, source, target, frame)

    # --- progress -----------------------------------------------------------------------------------------------------

    async def wait_for_recovery(self, live: list[int]) -> int:
        """Also wait until each trainer has counted in a whole round, which rounds without updates would not show."""
        sim = self.sim
        watcher = sim.peers[live[0]]
        seen_events = len(watcher.event_log)
        await super().wait_for_recovery(live)

        uncounted = ids_of(self._summable_trainers(live))
        while uncounted:
            for event in watcher.event_log[seen_events:]:
                if isinstance(event, events.RoundCommitted) and event.round <= sim.committed(watcher.number):
                    chunks = contributors_by_chunk(sim.decided(watcher.number, event.round))
                    uncounted -= set.intersection(*chunks) if chunks else set()
            seen_events = len(watcher.event_log)
            await asyncio.sleep(0.2)
        return sim.committed(watcher.number)

    def _summable_trainers(self, live: list[int]) -> list[int]:
        trainers = [number for number in live if number not in self.auxiliary]
        if not self._is_by_region:
            return trainers
        region_sizes = Counter(number % self.shape.regions for number in trainers)
        return [number for number in trainers if region_sizes[number % self.shape.regions] >= SECURE_MEMBERS]

    # --- exactness ----------------------------------------------------------------------------------------------------

    def check_invariants(self) -> None:
        super().check_invariants()
        stored_results: dict[bytes, tuple[bytes, ...]] = {}
        for peer in self.sim.peers.values():
            stored_results.update(peer.disk.results)
        for decided in self._longest_chain():
            if not decided.value.keeps_base:
                self._check_means(decided, stored_results[decided.digest])

    def _longest_chain(self) -> list[Decided]:
        walks = (walk_stored_chain(self.sim.run_info, peer.store.load_record) for peer in self.sim.peers.values())
        return max(([decided for _, decided in walk] for walk in walks), key=len)

    def _check_means(self, decided: Decided, results: tuple[bytes, ...]) -> None:
        roster = decided.roster
        run = self.sim.run_info.of_round(roster.round)
        for chunk, bitmap in enumerate(decided.value.contributors):
            mean_n = run.result_codec.decode(results[chunk], run.grid.length(chunk))
            indices = roster.contributors(bitmap)
            if not indices:
                assert not mean_n.any(), f"chunk {chunk} of round {roster.round} has a mean of nobody"
                continue
            parts = [self._quantised[roster.digest, index, chunk] for index in indices]
            expected_n = np.average(parts, axis=0, weights=[roster.weights[index] for index in indices])
            # With int8, a group's mean and then the result are each rounded to one of 255 levels.
            tolerance = np.abs(parts).max() * (1e-4 if self.shape.codec == "float32" else 2 / 127)
            error = np.abs(mean_n - expected_n).max()
            assert error <= tolerance, f"chunk {chunk} of round {roster.round} is not the mean of its contributors"
