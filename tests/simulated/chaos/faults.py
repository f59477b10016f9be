"""Plays a fault schedule: one swarm and a series of faults, all drawn at random from one seed.

The swarm has 3 to 8 peers and a random charter (`shapes.py`). Several faults strike at once: kills at a peer's k-th
frame or disk write, Ctrl+C, freezes, partitions, slow links, slow trainers, newcomers, and the death of all peers.

Then the faults stop. Within `RECOVERY_LIMIT_S`, all live peers must commit three more rounds and appear in a roster,
and the checks of `invariants.py` must pass.

Some seeds are regression tests, so the order of the random draws must never change. That is why features that were
added later draw from generators of their own, or apply only to some seeds.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from benchmarks.memory_network import Link
from swarm import events
from swarm.chain.records import Value, VoterSet, value_digest
from swarm.chain.roster import read_roster
from swarm.charter.manifest import Charter
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.placement import IN_FILES, IN_MEMORY
from tests.faulty_owner import faulty_owners
from tests.legacy_charters import with_timed_rounds
from tests.simulated.chaos.interrupt import interrupt, say_goodbye
from tests.simulated.chaos.invariants import check_bugs, check_slots
from tests.simulated.chaos.seeds import Outcome, extend_digest
from tests.simulated.chaos.shapes import JURISDICTIONS, Shape
from tests.simulated.swarm_helpers import flip_bit, id_of, ids_of, narrow_broadcast_tree, partition, swarm_events
from tests.simulation import Simulation

WITNESS = 9
"""The peer number of the witness, a voter without a model. All other peers have lower numbers."""
SEEDS_PER_KIND = 10_000_000
CONTIGUOUS_FROM_SEED = 700
"""In each kind's range of seeds, those from this offset on may draw contiguous fragments instead of strided ones."""
WHOLE_MODEL_SEEDS = (2664, 20004, 6000205, 1000072)
"""Seeds that are regression tests for rounds without fragments, with trainers that wait."""
FAULTS_END_S = 40.0
MORE_ROUNDS = 3
"""The rounds that must be committed after the faults."""
DEATH_NOTICED_S = 0.1
"""Seconds until a death is noticed, after which a leader's proposals no longer count on the dead peer."""
RECOVERY_LIMIT_S = 240.0
"""Enough virtual time for a few attempts that wait for their longest deadline, and for peers to catch up."""

Fault = Callable[[], Awaitable[None]]


@dataclass
class Trigger:
    """Calls `fire` once peer `number` has sent `remaining` more frames, or made that many more disk writes."""

    number: int
    remaining: int
    fire: Callable[[], None]


@dataclass
class Schedule:
    """One seed's swarm and its faults, with rounds that end after a number of steps and a majority quorum."""

    seed: int
    notify: Callable[[str], None]
    """Receives a line for each fault and each event."""
    fault_log: list[str] = field(default_factory=list[str])
    fault_counts: Counter[str] = field(default_factory=Counter[str])
    events_digest: str = ""
    auxiliary: set[int] = field(default_factory=set[int])
    """The peers that do not train."""
    part_time: set[int] = field(default_factory=set[int])

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.shape = self.draw_shape()
        if self.seed % SEEDS_PER_KIND >= CONTIGUOUS_FROM_SEED:
            self.shape = self.draw_layout(random.Random(f"layout {self.seed}"))
        self._draw_peers()
        self.sim = self._make_simulation()

        self.trainer_slowdowns: dict[int, float] = {}
        self.frame_triggers: list[Trigger] = []
        self.write_triggers: list[Trigger] = []
        numbers = {id_of(number): number for number in range(WITNESS + 1)}
        self.sim.network.on_send = lambda source, _target: count_down(self.frame_triggers, numbers.get(source, -1))
        self.sim.on_write = lambda number: count_down(self.write_triggers, number)

    # --- drawing the swarm --------------------------------------------------------------------------------------------

    def draw_shape(self) -> Shape:
        shape = Shape.draw(self.random)
        if self.seed in WHOLE_MODEL_SEEDS:
            return shape
        return shape.draw_streaming(random.Random(f"streamed {self.seed}"))

    def draw_layout(self, rng: random.Random) -> Shape:
        if self.shape.fragments > 1 and rng.random() < 0.5:
            return replace(self.shape, layout="contiguous")
        return self.shape

    def draw_charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        return self.shape.make_charter(self.genesis_peers, witnesses)

    def _draw_peers(self) -> None:
        has_cohorts = self.shape.group_peers is not None
        self.genesis_peers = self.random.randint(2, 6 if has_cohorts else 5)
        peers = self.random.randint(max(3, self.genesis_peers), 8 if has_cohorts else 6)
        self.newcomers = list(range(self.genesis_peers, peers))
        self.has_witness = self.random.random() < (0.7 if self.genesis_peers == 2 else 0.2)
        self.undialable = {number for number in range(1, peers) if self.random.random() < 0.2}

    def _make_simulation(self) -> Simulation:
        witnesses = (id_of(WITNESS),) if self.has_witness else ()
        latency_s = self.random.choice((0.002, 0.02, 0.15))
        link = Link(min_latency_s=latency_s / 4, max_latency_s=latency_s, bytes_per_s=1e6, window_bytes=4096)
        sim = Simulation(self.draw_charter(witnesses), seed=self.seed, link=link)

        for number in range(WITNESS):
            up_bps, down_bps = self.shape.draw_rates(self.random)
            sim.network.declare_rates(id_of(number), up_bps, down_bps)
        sim.write_s = lambda: self.random.uniform(0.0, 0.004)
        sim.may_give_up = True
        sim.placement = IN_FILES if self.seed % 5 == 4 else IN_MEMORY  # this changes no event
        sim.trainers_overlap_rounds = not self.shape.waits
        return sim

    # --- playing ------------------------------------------------------------------------------------------------------

    async def run(self) -> Outcome:
        """Play the schedule, and raise AssertionError if a check fails."""
        with self.shape.patch_limits(has_small_windows=self.seed % 4 == 3):
            self.log(str(self.shape))
            await self.start_swarm()
            await self._inject_faults()
            await self.end_faults()
            return await self._recover_and_check()

    async def start_swarm(self) -> None:
        for number in range(self.genesis_peers):
            await self.start_peer(number)
        if self.has_witness:
            await self.start_peer(WITNESS)

    async def _inject_faults(self) -> None:
        faults = [self.random.choice(self.possible_faults()) for _ in range(self.random.randint(2, 7))]
        faults += [partial(self.join_later, number) for number in self.newcomers]
        if self.seed % 4 > 1:
            faults.append(self.cancel_at_frame)
        # Faults that have not struck by then are dropped.
        with suppress(TimeoutError):
            async with asyncio.timeout(FAULTS_END_S):
                await asyncio.gather(*(fault() for fault in faults))

    async def _recover_and_check(self) -> Outcome:
        sim = self.sim
        began_s = asyncio.get_running_loop().time()
        live = [number for number in sim.peers if sim.is_alive(number) and number != WITNESS]
        self.log(f"faults are over; {live} must make {MORE_ROUNDS} more rounds")
        try:
            async with asyncio.timeout(RECOVERY_LIMIT_S):
                rounds = await self.wait_for_recovery(live)
        except TimeoutError:
            check_bugs(sim)
            heads = {number: sim.committed(number) for number in live}
            raise AssertionError(f"no progress in {RECOVERY_LIMIT_S:.0f} s: {heads}") from None
        recovery_s = asyncio.get_running_loop().time() - began_s

        check_slots(sim)
        await sim.finish()
        self.check_invariants()
        self._check_nothing_was_refused()
        return Outcome(self.fault_log, self.fault_counts, rounds, recovery_s, self.events_digest)

    async def wait_for_recovery(self, live: list[int]) -> int:
        """Wait for more rounds, until each live peer was in a roster. Return the round that all have reached."""
        sim = self.sim
        target = max(_last_stored_round(sim, number) for number in sim.peers) + MORE_ROUNDS
        await sim.until_round(target, *live)
        while not _were_all_in_a_roster(sim, live, since=target):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.2)
        return target

    def check_invariants(self) -> None:
        self.sim.check()

    def _check_nothing_was_refused(self) -> None:
        """Check that no frame was refused, which among honest peers would be a bug of its sender."""
        unexpected = Counter[str]()
        for event in swarm_events(self.sim, events.FrameRefused):
            if not any(reason in event.reason for reason in self.expected_refusals()):
                unexpected[event.reason] += 1
        assert not unexpected, f"honest peers refused each other's frames: {dict(unexpected)}"

    def expected_refusals(self) -> list[str]:
        """Return parts of the reasons for which even an honest peer's frame may be refused."""
        return ["no hello and request within"]  # streams of frozen or slow peers

    def log(self, text: str) -> None:
        line = f"{asyncio.get_running_loop().time():8.3f}  {text}"
        self.fault_log.append(line)
        self._report(line)

    def log_fault(self, kind: str, details: str) -> None:
        self.fault_counts[kind] += 1
        self.log(f"{kind} {details}")

    def _report(self, line: str) -> None:
        self.events_digest = extend_digest(self.events_digest, line)
        self.notify(line)

    async def start_peer(self, number: int) -> None:
        if number == WITNESS:
            await self.sim.start_witness(number)
            return
        peer = await self.sim.start(
            number,
            dialable=number not in self.undialable,
            jurisdiction=JURISDICTIONS[number % self.shape.regions],
            training_s=lambda: self.random.uniform(0.3, 1.0) * self.trainer_slowdowns.get(number, 1.0),
            trains=number not in self.auxiliary,
            is_part_time=number in self.part_time,
        )
        peer.on_event = lambda event: self._report(f"{asyncio.get_running_loop().time():8.3f}    {number} {event}")

    async def restart_if_dead(self, number: int) -> None:
        if not self.sim.is_alive(number):
            self.log(f"restart {number}")
            await self.start_peer(number)

    # --- faults -------------------------------------------------------------------------------------------------------

    def possible_faults(self) -> list[Fault]:
        """Return the faults to draw from. Those listed twice are twice as likely."""
        return [
            self.kill_at_frame,
            self.kill_at_frame,
            self.kill_at_write,
            self.kill_at_write,
            self.freeze,
            self.partition,
            self.slow_link,
            self.slow_trainer,
            self.kill_everybody,
        ]

    async def kill_at_frame(self) -> None:
        await self._kill_and_restart(self.frame_triggers, "frame", max_count=self.random.choice((40, 400)))

    async def kill_at_write(self) -> None:
        await self._kill_and_restart(self.write_triggers, "write", max_count=self.random.choice((10, 60)))

    async def _kill_and_restart(self, triggers: list[Trigger], unit: str, max_count: int) -> None:
        number = self.draw_peer()
        away_s = self.draw_duration_s(12.0)
        for _ in range(self.random.randint(1, 3)):
            has_died = asyncio.Event()
            count = self.random.randint(1, max_count)
            triggers.append(Trigger(number, count, partial(self._kill, number, f"{unit} {count}", has_died)))
            await has_died.wait()
            await asyncio.sleep(away_s)
            await self.restart_if_dead(number)

    def _kill(self, number: int, moment: str, has_died: asyncio.Event) -> None:
        if self.sim.is_alive(number):
            self.log_fault("kill", f"{number} at its {moment}")
            self.sim.kill(number)
        has_died.set()

    async def cancel_at_frame(self) -> None:
        """Press Ctrl+C on a peer up to three times, and restart it each time."""
        number = self.draw_peer()
        for _ in range(self.random.randint(1, 3)):
            frames = self.random.randint(1, self.random.choice((40, 400)))
            await self.wait_for_frames(number, frames)
            if self.sim.is_alive(number):
                self.log_fault("cancel", f"{number} at its frame {frames}")
                await interrupt(self.sim, number)
            await asyncio.sleep(self.draw_duration_s(12.0))
            await self.restart_if_dead(number)

    async def kill_everybody(self) -> None:
        await asyncio.sleep(self.draw_duration_s(20.0))
        numbers = [number for number in self.sim.peers if self.sim.is_alive(number)]
        self.log_fault("kill everybody", str(numbers))
        for number in numbers:
            self.sim.kill(number)

        return_at_once = self.random.random() < 0.5
        self.random.shuffle(numbers)
        for number in numbers:
            await asyncio.sleep(0.0 if return_at_once else self.draw_duration_s(3.0))
            await self.restart_if_dead(number)

    async def freeze(self) -> None:
        number = self.draw_peer()
        await self.wait_for_frames(number, self.random.randint(1, 300))
        self.log_fault("freeze", str(number))
        self.sim.network.freeze(id_of(number))
        await asyncio.sleep(self.draw_duration_s(20.0))
        self.log(f"thaw {number}")
        self.sim.network.thaw(id_of(number))

    async def partition(self) -> None:
        await asyncio.sleep(self.draw_duration_s(15.0))
        side = {number for number in self.sim.peers if self.random.random() < 0.5}
        other_side = set(self.sim.peers) - side
        self.log_fault("partition", f"{sorted(side)} | {sorted(other_side)}")
        partition(self.sim, side, other_side)
        await asyncio.sleep(self.draw_duration_s(15.0))
        self.log("heal")
        self.sim.network.heal()

    async def slow_link(self) -> None:
        number = self.draw_peer()
        factor = self.random.choice((10.0, 100.0))
        await asyncio.sleep(self.draw_duration_s(10.0))
        self.log_fault("slow link", f"of {number}, {factor:.0f} times")
        self.sim.network.slow(id_of(number), factor)
        await asyncio.sleep(self.draw_duration_s(15.0))
        self.sim.network.slow(id_of(number), 1.0)

    async def slow_trainer(self) -> None:
        number = self.draw_peer()
        self.log_fault("slow trainer", f"of {number}")
        self.trainer_slowdowns[number] = self.random.choice((5.0, 20.0))
        await asyncio.sleep(self.draw_duration_s(30.0))
        self.trainer_slowdowns.pop(number, None)

    async def join_later(self, number: int) -> None:
        await asyncio.sleep(self.draw_duration_s(20.0))
        self.log_fault("newcomer", str(number))
        await self.start_peer(number)

    async def wait_for_frames(self, number: int, frames: int) -> None:
        """Wait until a peer has sent this many more frames."""
        has_sent = asyncio.Event()
        self.frame_triggers.append(Trigger(number, frames, has_sent.set))
        await has_sent.wait()

    def draw_peer(self) -> int:
        numbers = [*range(self.genesis_peers), *self.newcomers]
        if self.has_witness:
            numbers.append(WITNESS)
        return self.random.choice(numbers)

    def draw_duration_s(self, max_s: float) -> float:
        """Draw a duration up to `max_s`, with short ones more likely."""
        return self.random.uniform(0.0, 1.0) ** 2 * max_s

    # --- ending the faults --------------------------------------------------------------------------------------------

    async def end_faults(self) -> None:
        """End all faults. Some peers may stay dead, as long as the others can continue without them.

        From now on, the schedule fails if a peer gives up.
        """
        sim = self.sim
        sim.may_give_up = False
        self.frame_triggers.clear()
        self.write_triggers.clear()
        self.trainer_slowdowns.clear()
        sim.network.heal()
        for number in sim.peers:
            sim.network.thaw(id_of(number))
            sim.network.slow(id_of(number), 1.0)

        dead = [number for number in sim.peers if not sim.is_alive(number)]
        alive = {number for number in sim.peers if sim.is_alive(number)}
        if self.random.random() < 0.6:
            candidates = [number for number in alive if self.random.random() < 0.3]
            for number in candidates:
                if self.can_continue_with(alive - {number}):
                    self.log_fault("kill for good", str(number))
                    sim.kill(number)
                    dead.append(number)
                    alive.discard(number)
            await asyncio.sleep(DEATH_NOTICED_S)

        self.random.shuffle(dead)
        for number in dead:
            if not self.can_continue_with(alive) or self.random.random() < 0.3:
                self.log(f"restart {number}")
                await self.start_peer(number)
                alive.add(number)

    def can_continue_with(self, alive: set[int]) -> bool:
        """Return whether each current or possible voter set keeps a quorum and a dialable peer among `alive`.

        Dialable peers must also hold the last round, and the results of every value voted for since, because peers
        that cannot be dialled cannot serve them to others.
        """
        sim = self.sim
        sources = [sim.peers[number] for number in alive - self.undialable - {WITNESS}]
        furthest_peer = max(sim.peers, key=partial(_last_stored_round, sim))
        head = _last_stored_round(sim, furthest_peer)

        voter_sets = [_voter_set_after(sim, furthest_peer, head)]
        for encoded in _values_voted_for(sim, head + 1):
            value = wire.decode(encoded, Value)
            roster = read_roster(value.roster, sim.run_info, value.base_digest)
            voter_sets.append(VoterSet.after(sim.run_info, roster, service=value.service, absent=value.absent))
            has_source = any(value_digest(encoded) in source.disk.results for source in sources)
            if not has_source and not value.is_empty:
                return False

        source_ids = {source.id for source in sources}
        for voter_set in voter_sets:
            if not voter_set.has_quorum(ids_of(alive)) or not voter_set.peers & source_ids:
                return False
        return any(_last_stored_round(sim, source.number) == head for source in sources)


class TimedSchedule(Schedule):
    """A schedule with timed rounds, mostly under a committee.

    It adds auxiliary peers, clean departures, flipped bits and faulty owners. Committees with one region use compact
    roster entries.
    """

    def draw_shape(self) -> Shape:
        shape = Shape.draw(self.random)
        # Fragments are rare, because their many chunks make a schedule five times as expensive.
        if self.random.random() < 0.15:
            shape = shape.draw_streaming(self.random)
        return replace(shape, waits=False)

    def draw_charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        peers = self.genesis_peers + len(self.newcomers)
        quorum = self.random.choice(("committee",) * 4 + ("majority",))
        # Peer 0 is usually a server, and peer 1 always trains.
        self.auxiliary = {n for n in range(peers) if n != 1 and self.random.random() < (0.7 if n == 0 else 0.15)}
        self.part_time = {n for n in range(peers) if self.random.random() < 0.3}
        self.undialable |= {n for n in range(1, peers) if self.random.random() < 0.2}
        if not self._can_count_an_update(set(range(self.genesis_peers))):
            self.undialable.discard(1)

        if quorum == "majority":
            charter = self.shape.make_charter(self.genesis_peers, witnesses)
        else:
            self.has_witness = False
            servers = self.random.choice((1, 1, self.genesis_peers))
            charter = self.shape.make_charter(servers, witnesses=())
        return with_timed_rounds(charter, self.random.choice((1.0, 3.0, 6.0, 6.0)), kind=quorum)

    async def run(self) -> Outcome:
        # Odd seeds pass all frames along a tree, as large runs do.
        broadcast = nullcontext()
        if self.seed % 2:
            broadcast = narrow_broadcast_tree(fan_out=1 if self.seed % 4 == 1 else 2)

        with broadcast, faulty_owners() as self.owner_fault:
            spoiling = asyncio.create_task(self.spoil_means())
            try:
                outcome = await super().run()
            finally:
                spoiling.cancel()

        blamed = {event.peer for event in swarm_events(self.sim, events.OwnerRefused)}
        assert blamed <= self.owner_fault.struck, f"honest owners were blamed: {blamed - self.owner_fault.struck}"
        return outcome

    async def spoil_means(self) -> None:
        """Make one owner compute wrong means for a while, in a third of the schedules."""
        rng = random.Random(f"owner {self.seed}")
        if rng.random() < 1 / 3:
            number = rng.randrange(self.genesis_peers)
            factor = rng.choice((1e6, 1e6, 0.0, math.nan))
            await asyncio.sleep(rng.uniform(0.0, 10.0))
            self.log_fault("faulty owner", f"{number}, by {factor:g}")
            self.owner_fault.factors[id_of(number)] = factor
            await asyncio.sleep(rng.uniform(5.0, 20.0))
            self.owner_fault.factors.clear()

    def _can_count_an_update(self, alive: set[int]) -> bool:
        """Return whether some trainer has a dialable peer in its region, since single updates stay in their region."""
        regions = self.shape.regions
        regions_with_owner = {number % regions for number in alive - self.undialable - {WITNESS}}
        return any(number % regions in regions_with_owner for number in alive - self.auxiliary - {WITNESS})

    def can_continue_with(self, alive: set[int]) -> bool:
        return self._can_count_an_update(alive) and super().can_continue_with(alive)

    def possible_faults(self) -> list[Fault]:
        return super().possible_faults() + [self.leave_cleanly] * 4 + [self.flip_bit]

    async def leave_cleanly(self) -> None:
        """Stop up to four peers cleanly at the same moment, and restart them later."""
        numbers = sorted({self.draw_peer() for _ in range(self.random.choice((1, 1, 4)))})
        await self.wait_for_frames(numbers[0], self.random.randint(1, 200))
        await asyncio.gather(*(self._leave_and_return(number) for number in numbers))

    async def _leave_and_return(self, number: int) -> None:
        if not self._is_running(number):
            return
        self.log_fault("goodbye", str(number))
        await say_goodbye(self.sim, number)
        await asyncio.sleep(self.draw_duration_s(20.0))
        await self.restart_if_dead(number)

    async def flip_bit(self) -> None:
        """Flip a bit of a peer's base, in the fragment of the open round."""
        number = self.draw_peer()
        await asyncio.sleep(self.draw_duration_s(20.0))
        engine = self.sim.peers[number].engine if self._is_running(number) else None
        if engine is None or engine.ctx is None:
            return
        self.log_fault("flip", str(number))
        fragments = engine.ctx.run.fragments
        first_chunk, _ = next(fragments.chunk_slices(fragments.of_round(engine.ctx.round)))
        flip_bit(self.sim, number, first_chunk.start)
        self.sim.flipped.add(number)

    def _is_running(self, number: int) -> bool:
        return number in self.sim.peers and self.sim.is_alive(number)


def count_down(triggers: list[Trigger], number: int) -> None:
    """Count one frame or write of a peer, and fire the triggers that were waiting for it."""
    own_triggers = [trigger for trigger in triggers if trigger.number == number]
    for trigger in own_triggers:
        trigger.remaining -= 1
        if trigger.remaining <= 0:
            triggers.remove(trigger)
            trigger.fire()


def _last_stored_round(sim: Simulation, number: int) -> int:
    """Return the last round whose record is on a peer's disk."""
    store = sim.peers[number].store
    last = 0
    while store.load_record(last + 1) is not None:
        last += 1
    return last


def _voter_set_after(sim: Simulation, number: int, head: int) -> VoterSet:
    """Return the voter set after round `head`, according to the record on a peer's disk."""
    if head == 0:
        return VoterSet.genesis(sim.run_info)
    decided = sim.decided(number, head)
    return VoterSet.after(sim.run_info, decided.roster, service=decided.value.service, absent=decided.value.absent)


def _values_voted_for(sim: Simulation, round_number: int) -> list[bytes]:
    """Return the encoded value of every vote that any peer has cast in a round."""
    values = []
    for peer in sim.peers.values():
        for state in peer.disk.promises:
            if state.round == round_number and state.accepted is not None:
                values.append(state.accepted.value)
    return values


def _were_all_in_a_roster(sim: Simulation, live: list[int], since: int) -> bool:
    """Return whether each live peer has been in the roster of a round from `since` on."""
    missing = ids_of(live)
    last = max(_last_stored_round(sim, number) for number in live)
    for round_number in range(since, last + 1):
        holder = next(number for number in live if sim.peers[number].store.load_record(round_number) is not None)
        missing -= set(sim.decided(holder, round_number).roster.peers)
    return not missing
