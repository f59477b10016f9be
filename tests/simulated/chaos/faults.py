"""One seed's swarm and its faults.

A schedule makes a swarm of 3 to 8 peers under a charter of its own: any codec, one to three regions, one level or two,
groups so small that regions form cohorts, links said to be unequal, guards, fragments, and steps beside rounds.

Several faults strike at once: deaths at the k-th frame or write of a peer, Ctrl+C at a frame, freezes, partitions, slow
links, slow trainers, newcomers, and the death of all peers at one instant.

Then the faults stop, and the schedule runs the checks in `checks.py`. Within `RECOVERY_LIMIT_S`, all live peers must
also commit three more rounds, and be in the roster of one of them.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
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
from tests.simulated.chaos.chains import is_whole, last_round, voter_set_after
from tests.simulated.chaos.interrupt import interrupt, say_goodbye
from tests.simulated.chaos.invariants import check_bugs, check_slots
from tests.simulated.chaos.seeds import Outcome, extend_digest
from tests.simulated.chaos.shapes import JURISDICTIONS, Shape
from tests.simulated.swarm_helpers import flip_bit, narrow_broadcast_tree
from tests.simulation import Simulation, peer_identity, with_timed_rounds

WITNESS = 9
LAID_OUT_FROM = 700
"""In each range of seeds. Tests pin earlier ones, which keep their strided fragments."""
UNSTREAMED = (2664, 20004, 6000205, 1000072)
"""Seeds that are regression tests for rounds of the whole model, with trainers that wait."""
FAULTS_END_S = 40.0
MORE_ROUNDS = 3
NOTICED_S = 0.1
"""Seconds until a death is noticed. Later proposals of a leader do not count on the dead peer."""
RECOVERY_LIMIT_S = 240.0
"""Virtual seconds: a few attempts that wait for their ceiling, and the catching up of those that were away."""


@dataclass
class Trap:
    """Runs `spring` when its peer comes to the given number of frames or writes."""

    number: int
    left: int
    spring: Callable[[], None]


@dataclass
class Schedule:
    """One seed's swarm and its faults."""

    seed: int
    notify: Callable[[str], None]
    faults: list[str] = field(default_factory=list[str])
    kinds: Counter[str] = field(default_factory=Counter[str])
    events_digest: str = ""
    auxiliary: set[int] = field(default_factory=set[int])
    part_time: set[int] = field(default_factory=set[int])

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.shape = self.draw_shape()
        if self.seed % 10_000_000 >= LAID_OUT_FROM:
            self.shape = self.draw_layout(random.Random(f"layout {self.seed}"))
        self.genesis = self.random.randint(2, 5 if self.shape.group_peers is None else 6)
        most = 6 if self.shape.group_peers is None else 8
        self.newcomers = list(range(self.genesis, self.random.randint(max(3, self.genesis), most)))
        self.has_witness = self.random.random() < (0.7 if self.genesis == 2 else 0.2)
        self.undialable = {
            number for number in range(1, self.genesis + len(self.newcomers)) if self.random.random() < 0.2
        }
        witnesses = (peer_identity(WITNESS).peer_id,) if self.has_witness else ()
        latency_s = self.random.choice((0.002, 0.02, 0.15))
        self.sim = Simulation(
            self.charter(witnesses),
            seed=self.seed,
            link=Link(min_latency_s=latency_s / 4, max_latency_s=latency_s, bytes_per_s=1e6, window_bytes=4096),
        )
        for number in range(WITNESS):
            self.sim.network.declare_rates(peer_identity(number).peer_id, *self.shape.rates(self.random))
        self.sim.write_s = lambda: self.random.uniform(0.0, 0.004)
        self.sim.may_give_up = True
        self.sim.placement = IN_FILES if self.seed % 5 == 4 else IN_MEMORY  # the events are the same
        self.sim.trainers_overlap_rounds = not self.shape.waits
        self.slow_trainers: dict[int, float] = {}
        self.at_frame: list[Trap] = []
        self.at_write: list[Trap] = []
        self.numbers = {peer_identity(number).peer_id: number for number in range(WITNESS + 1)}
        self.sim.network.on_send = lambda source, _target: self._count(self.at_frame, self.numbers.get(source, -1))
        self.sim.on_write = lambda number: self._count(self.at_write, number)

    def draw_shape(self) -> Shape:
        shape = Shape.draw(self.random)
        return shape if self.seed in UNSTREAMED else shape.streamed(random.Random(f"streamed {self.seed}"))

    def draw_layout(self, draw: random.Random) -> Shape:
        return (
            replace(self.shape, layout="contiguous") if self.shape.fragments > 1 and draw.random() < 0.5 else self.shape
        )

    def charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        return self.shape.charter(self.genesis, witnesses)

    # --- one run ------------------------------------------------------------------------------------------------------

    async def run(self) -> Outcome:
        # The other seeds keep their schedules, since some of them have found bugs.
        with self.shape.in_force(**({"window_chunks": 2} if self.seed % 4 == 3 else {})):
            return await self._run()

    async def _run(self) -> Outcome:
        sim = self.sim
        self.note(str(self.shape))
        await self.begin()
        deeds = [self.random.choice(self.deeds()) for _ in range(self.random.randint(2, 7))]
        deeds += [self.join_later(number) for number in self.newcomers]
        if self.seed % 4 > 1:  # the other seeds keep their schedules, since some have found bugs
            deeds.append(self.cancel_at_frame)
        try:
            async with asyncio.timeout(FAULTS_END_S):
                await asyncio.gather(*(deed() for deed in deeds))
        except TimeoutError:
            pass  # the faults that did not happen in time do not happen
        await self.end_faults()
        began_s = asyncio.get_running_loop().time()
        live = [number for number in sim.peers if sim.is_alive(number) and number != WITNESS]
        self.note(f"faults are over; {live} must make {MORE_ROUNDS} more rounds")
        try:
            async with asyncio.timeout(RECOVERY_LIMIT_S):
                target = await self.recover(live)
        except TimeoutError:
            check_bugs(sim)
            stand = {number: sim.committed(number) for number in live}
            raise AssertionError(f"no progress in {RECOVERY_LIMIT_S:.0f} s: {stand}") from None
        recovery_s = asyncio.get_running_loop().time() - began_s
        check_slots(sim)
        await sim.finish()
        self.check()
        self.check_nothing_was_refused()
        return Outcome(self.faults, self.kinds, target, recovery_s, self.events_digest)

    async def begin(self) -> None:
        for number in range(self.genesis):
            await self.start(number)
        if self.has_witness:
            await self.start(WITNESS)

    async def recover(self, live: list[int]) -> int:
        """Wait for more rounds, until each live peer was in a roster. Return the round that all have reached."""
        sim = self.sim
        target = max(last_round(sim, number) for number in sim.peers) + MORE_ROUNDS
        await sim.until_round(target, *live)
        while not is_whole(sim, target, live):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.2)
        return target

    def check(self) -> None:
        self.sim.check()

    def check_nothing_was_refused(self) -> None:
        """All peers here are honest, so a refused frame is a bug of its sender."""
        refused = Counter(
            event.reason
            for peer in self.sim.peers.values()
            for event in peer.events_of(events.FrameRefused)
            if not any(cause in event.reason for cause in self.causes_of_refusals())
        )
        assert not refused, f"honest peers refused each other's frames: {dict(refused)}"

    def causes_of_refusals(self) -> list[str]:
        return ["no hello and request within"]  # streams of frozen or slow peers

    def note(self, text: str) -> None:
        text = f"{asyncio.get_running_loop().time():8.3f}  {text}"
        self.faults.append(text)
        self._tell(text)

    def _tell(self, text: str) -> None:
        self.events_digest = extend_digest(self.events_digest, text)
        self.notify(text)

    def strike(self, kind: str, whom: str) -> None:
        self.kinds[kind] += 1
        self.note(f"{kind} {whom}")

    async def start(self, number: int) -> None:
        if number == WITNESS:
            await self.sim.start_witness(number)
            return
        jurisdiction = JURISDICTIONS[number % self.shape.regions]
        peer = await self.sim.start(
            number,
            dialable=number not in self.undialable,
            jurisdiction=jurisdiction,
            training_s=lambda: self.random.uniform(0.3, 1.0) * self.slow_trainers.get(number, 1.0),
            trains=number not in self.auxiliary,
            is_part_time=number in self.part_time,
        )
        peer.on_event = lambda event: self._tell(f"{asyncio.get_running_loop().time():8.3f}    {number} {event}")

    # --- faults -------------------------------------------------------------------------------------------------------

    def deeds(self) -> list[Callable[[], Awaitable[None]]]:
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
        await self._kill_in(self.at_frame, "frame", self.random.choice((40, 400)))

    async def kill_at_write(self) -> None:
        await self._kill_in(self.at_write, "write", self.random.choice((10, 60)))

    async def _kill_in(self, traps: list[Trap], what: str, most: int) -> None:
        number = self.anyone()
        away_s = self._duration_s(12.0)
        again = self.random.randint(1, 3)
        for _ in range(again):
            caught = asyncio.Event()
            left = self.random.randint(1, most)
            traps.append(
                Trap(number, left, lambda caught=caught, left=left: self._die(number, f"{what} {left}", caught))
            )
            await caught.wait()
            await asyncio.sleep(away_s)
            if not self.sim.is_alive(number):
                self.note(f"restart {number}")
                await self.start(number)

    async def cancel_at_frame(self) -> None:
        number = self.anyone()
        for _ in range(self.random.randint(1, 3)):
            caught = asyncio.Event()
            frame = self.random.randint(1, self.random.choice((40, 400)))
            self.at_frame.append(Trap(number, frame, caught.set))
            await caught.wait()
            if self.sim.is_alive(number):
                self.strike("cancel", f"{number} at its frame {frame}")
                await interrupt(self.sim, number)
            await asyncio.sleep(self._duration_s(12.0))
            if not self.sim.is_alive(number):
                self.note(f"restart {number}")
                await self.start(number)

    async def kill_everybody(self) -> None:
        await asyncio.sleep(self._duration_s(20.0))
        numbers = [number for number in self.sim.peers if self.sim.is_alive(number)]
        self.strike("kill everybody", str(numbers))
        for number in numbers:
            self.sim.kill(number)
        is_at_once = self.random.random() < 0.5
        self.random.shuffle(numbers)
        for number in numbers:
            await asyncio.sleep(0.0 if is_at_once else self._duration_s(3.0))
            if not self.sim.is_alive(number):
                self.note(f"restart {number}")
                await self.start(number)

    async def freeze(self) -> None:
        number = self.anyone()
        caught = asyncio.Event()
        self.at_frame.append(Trap(number, self.random.randint(1, 300), caught.set))
        await caught.wait()
        self.strike("freeze", str(number))
        self.sim.network.freeze(peer_identity(number).peer_id)
        await asyncio.sleep(self._duration_s(20.0))
        self.note(f"thaw {number}")
        self.sim.network.thaw(peer_identity(number).peer_id)

    async def partition(self) -> None:
        await asyncio.sleep(self._duration_s(15.0))
        side = {number for number in self.sim.peers if self.random.random() < 0.5}
        other = set(self.sim.peers) - side
        self.strike("partition", f"{sorted(side)} | {sorted(other)}")
        self.sim.network.partition(*([peer_identity(number).peer_id for number in part] for part in (side, other)))
        await asyncio.sleep(self._duration_s(15.0))
        self.note("heal")
        self.sim.network.heal()

    async def slow_link(self) -> None:
        number = self.anyone()
        factor = self.random.choice((10.0, 100.0))
        await asyncio.sleep(self._duration_s(10.0))
        self.strike("slow link", f"of {number}, {factor:.0f} times")
        self.sim.network.slow(peer_identity(number).peer_id, factor)
        await asyncio.sleep(self._duration_s(15.0))
        self.sim.network.slow(peer_identity(number).peer_id, 1.0)

    async def slow_trainer(self) -> None:
        number = self.anyone()
        self.strike("slow trainer", f"of {number}")
        self.slow_trainers[number] = self.random.choice((5.0, 20.0))
        await asyncio.sleep(self._duration_s(30.0))
        self.slow_trainers.pop(number, None)

    def join_later(self, number: int) -> Callable[[], Awaitable[None]]:
        async def deed() -> None:
            await asyncio.sleep(self._duration_s(20.0))
            self.strike("newcomer", str(number))
            await self.start(number)

        return deed

    def anyone(self) -> int:
        numbers = [*range(self.genesis), *self.newcomers, *([WITNESS] if self.has_witness else [])]
        return self.random.choice(numbers)

    def _duration_s(self, most_s: float) -> float:
        return self.random.uniform(0.0, 1.0) ** 2 * most_s

    def _die(self, number: int, when: str, caught: asyncio.Event) -> None:
        if self.sim.is_alive(number):
            self.strike("kill", f"{number} at its {when}")
            self.sim.kill(number)
        caught.set()

    @staticmethod
    def _count(traps: list[Trap], number: int) -> None:
        for trap in [trap for trap in traps if trap.number == number]:
            trap.left -= 1
            if trap.left <= 0:
                traps.remove(trap)
                trap.spring()

    # --- the end ------------------------------------------------------------------------------------------------------

    async def end_faults(self) -> None:
        """End all faults. Some dead peers may stay dead, as long as every voter set keeps a quorum.

        From now on, the schedule fails if a peer gives up.
        """
        sim = self.sim
        sim.may_give_up = False
        self.at_frame.clear()
        self.at_write.clear()
        self.slow_trainers.clear()
        sim.network.heal()
        for number in sim.peers:
            sim.network.thaw(peer_identity(number).peer_id)
            sim.network.slow(peer_identity(number).peer_id, 1.0)
        dead = [number for number in sim.peers if not sim.is_alive(number)]
        alive = {number for number in sim.peers if sim.is_alive(number)}
        if self.random.random() < 0.6:
            spare = [number for number in alive if self.random.random() < 0.3]
            for number in spare:
                if self._can_go_on(alive - {number}):
                    self.strike("kill for good", str(number))
                    sim.kill(number)
                    dead.append(number)
                    alive.discard(number)
            await asyncio.sleep(NOTICED_S)
        self.random.shuffle(dead)
        for number in dead:
            if not self._can_go_on(alive) or self.random.random() < 0.3:
                self.note(f"restart {number}")
                await self.start(number)
                alive.add(number)

    def _can_go_on(self, alive: set[int]) -> bool:
        """Return whether each current or possible voter set keeps a quorum and a dialable peer.

        That peer must also hold the last round, and the bytes of every value voted for since, because peers that
        cannot be dialled cannot serve them to others.
        """
        sim = self.sim
        ids = {peer_identity(number).peer_id for number in alive}
        sources = [sim.peers[number] for number in alive - self.undialable - {WITNESS}]
        latest = max(sim.peers, key=partial(last_round, sim))
        head = last_round(sim, latest)
        voter_sets = [voter_set_after(sim, latest, head)]
        for peer in sim.peers.values():
            for state in peer.disk.promises:
                if state.round == head + 1 and state.accepted is not None:
                    value = wire.decode(state.accepted.value, Value)
                    roster = read_roster(value.roster, sim.run_info, value.base_digest)
                    voter_sets.append(VoterSet.after(sim.run_info, roster, service=value.service))
                    is_held = any(value_digest(state.accepted.value) in source.disk.results for source in sources)
                    if not (is_held or value.is_empty):
                        return False
        return all(
            voter_set.has_quorum(ids) and voter_set.peers & {source.id for source in sources}
            for voter_set in voter_sets
        ) and any(last_round(sim, source.number) == head for source in sources)


class TimedSchedule(Schedule):
    """A schedule with timed rounds, mostly under a committee.

    It adds auxiliary peers, clean departures, flipped bits and faulty owners. Committees with one region use compact
    roster entries.
    """

    async def run(self) -> Outcome:
        """Half of the seeds pass all frames along a tree, as large runs do."""
        tree = narrow_broadcast_tree(1 + self.seed // 2 % 2) if self.seed % 2 else nullcontext()
        with tree, faulty_owners() as self.fault:
            spoiling = asyncio.create_task(self.spoil_means())
            try:
                outcome = await super().run()
            finally:
                spoiling.cancel()
        named = {event.peer for peer in self.sim.peers.values() for event in peer.events_of(events.OwnerRefused)}
        assert named <= self.fault.struck, f"honest owners were blamed: {named - self.fault.struck}"
        return outcome

    async def spoil_means(self) -> None:
        """Strikes in a third of the schedules. It draws by itself, so that all seeds keep their other faults."""
        draw = random.Random(f"owner {self.seed}")
        if draw.random() < 1 / 3:
            number = draw.randrange(self.genesis)
            factor = draw.choice((1e6, 1e6, 0.0, math.nan))
            await asyncio.sleep(draw.uniform(0.0, 10.0))
            self.strike("faulty owner", f"{number}, by {factor:g}")
            self.fault.factors[peer_identity(number).peer_id] = factor
            await asyncio.sleep(draw.uniform(5.0, 20.0))
            self.fault.factors.clear()

    def draw_shape(self) -> Shape:
        shape = Shape.draw(self.random)
        # Fragments have many chunks, and such a schedule costs as much as five others.
        return replace(shape.streamed(self.random) if self.random.random() < 0.15 else shape, waits=False)

    def charter(self, witnesses: tuple[PeerId, ...]) -> Charter:
        peers = self.genesis + len(self.newcomers)
        kind = self.random.choice(("committee",) * 4 + ("majority",))
        self.auxiliary = {n for n in range(peers) if n != 1 and self.random.random() < (0.15 if n else 0.7)}
        self.part_time = {n for n in range(peers) if self.random.random() < 0.3}
        self.undialable |= {n for n in range(1, peers) if self.random.random() < 0.2}
        if not self._can_count(set(range(self.genesis))):
            self.undialable.discard(1)
        self.has_witness &= kind == "majority"
        genesis = self.genesis if kind == "majority" else self.random.choice((1, 1, self.genesis))
        made = self.shape.charter(genesis, witnesses if self.has_witness else ())
        return with_timed_rounds(made, self.random.choice((1.0, 3.0, 6.0, 6.0)), kind=kind)

    def _can_count(self, alive: set[int]) -> bool:
        """Whether some trainer has a dialable peer in its region. Single updates go to no other region."""
        regions = self.shape.regions
        owners = {number % regions for number in alive - self.undialable - {WITNESS}}
        return any(number % regions in owners for number in alive - self.auxiliary - {WITNESS})

    def _can_go_on(self, alive: set[int]) -> bool:
        return self._can_count(alive) and super()._can_go_on(alive)

    def deeds(self) -> list[Callable[[], Awaitable[None]]]:
        return [*super().deeds(), *[self.goodbye] * 4, self.flip]

    async def goodbye(self) -> None:
        numbers = sorted({self.anyone() for _ in range(self.random.choice((1, 1, 4)))})
        caught = asyncio.Event()
        self.at_frame.append(Trap(numbers[0], self.random.randint(1, 200), caught.set))
        await caught.wait()
        await asyncio.gather(*map(self._goodbye, numbers))

    async def _goodbye(self, number: int) -> None:
        if number not in self.sim.peers or not self.sim.is_alive(number):
            return
        self.strike("goodbye", str(number))
        await say_goodbye(self.sim, number)
        await asyncio.sleep(self._duration_s(20.0))
        if not self.sim.is_alive(number):
            self.note(f"restart {number}")
            await self.start(number)

    async def flip(self) -> None:
        """Flips a bit in the fragment of the open round."""
        number = self.anyone()
        await asyncio.sleep(self._duration_s(20.0))
        engine = self.sim.peers[number].engine if number in self.sim.peers and self.sim.is_alive(number) else None
        ctx = None if engine is None else engine.ctx
        if ctx is not None:
            self.strike("flip", str(number))
            there, _ = next(ctx.run.fragments.chunk_slices(ctx.run.fragments.of_round(ctx.round)))
            flip_bit(self.sim, number, there.start)
            self.sim.flipped.add(number)
