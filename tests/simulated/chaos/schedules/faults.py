"""The faults of honest machines and their network. Each waits for a random moment, strikes, and later ends again.

The end of the storm cancels those that are still under way, and `end_faults` then repairs what they have left.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress

from swarm.identity.peer_id import PeerId
from tests.simulated.chaos.interrupt import interrupt, say_goodbye
from tests.simulated.chaos.schedules.plan import Faults
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.chaos.secure_phases import Ambush, Phase, Role, Victim
from tests.simulated.swarm_helpers import flip_bit, frame_kind, id_of, partition

Fault = Callable[[Swarm], Awaitable[None]]
Hook = Callable[..., None]
MAX_AWAY_S = 10.0
_PATIENCE_S = 4.0
"""How long an ambush waits for its role, and then for any role. Some rosters lack a role, or never reach a phase."""


def draw_faults(swarm: Swarm) -> list[Fault]:
    """Draw one or two faults from each of the plan's groups. Those listed twice are twice as likely."""
    choices: dict[Faults, list[Fault]] = {
        Faults.CRASHES: [kill_at_frame, kill_at_frame, kill_at_write, kill_at_write, press_ctrl_c, kill_everybody],
        Faults.NETWORK: [split_network, split_network, interrupt_votes, interrupt_votes, freeze, slow_link],
        Faults.HARDWARE: [slow_trainer, flip_a_bit],
        Faults.DROPOUTS: [drop_out],
    }
    # Beside a faulty member, a wrong mean would be one fault too many, and a clean stop would lower the tolerance.
    if not swarm.faulty:
        choices[Faults.CRASHES] += [stop_cleanly, stop_cleanly]
        if swarm.run_info.secure is None:
            choices[Faults.HARDWARE].append(spoil_means)

    faults: list[Fault] = []
    for group in swarm.plan.faults:
        if group in choices:
            faults += swarm.random.choices(choices[group], k=swarm.random.randint(1, 2))
    return faults


def end_faults(swarm: Swarm) -> None:
    """Repair the network and the machines, but start no peer."""
    swarm.trainer_slowdowns.clear()
    swarm.owner_fault.factors.clear()
    swarm.network.heal()
    for peer in swarm.number_of:
        swarm.network.thaw(peer)
        swarm.network.slow(peer, 1.0)


async def pause(swarm: Swarm, max_s: float) -> None:
    """Wait for up to `max_s`, and more likely for a short time."""
    await asyncio.sleep(swarm.random.random() ** 2 * max_s)


@contextmanager
def _hooked(hooks: list[Hook], hook: Hook) -> Generator[None]:
    hooks.append(hook)
    try:
        yield
    finally:
        hooks.remove(hook)


async def _count_down(hooks: list[Hook], number: int, count: int, strike: Callable[[], None] = lambda: None) -> None:
    """Wait for a peer's next `count` frames or writes, and call `strike` in the very step of the last one."""
    victim = id_of(number)
    has_struck = asyncio.Event()

    def count_one(source: PeerId, *_: object) -> None:
        nonlocal count
        if source == victim:
            count -= 1
            if count == 0:
                strike()
                has_struck.set()

    with _hooked(hooks, count_one):
        await has_struck.wait()


async def _catch_a_sender(swarm: Swarm) -> int:
    """Wait until a random peer has sent a random number of frames, and return it."""
    number = swarm.random.choice(swarm.honest)
    await _count_down(swarm.frame_hooks, number, swarm.random.randint(1, 100))
    return number


async def start_later(swarm: Swarm, number: int) -> None:
    await pause(swarm, MAX_AWAY_S)
    await swarm.start_unless_alive(number)


# --- crashes ----------------------------------------------------------------------------------------------------------


async def kill_at_frame(swarm: Swarm) -> None:
    await _kill_and_restart(swarm, swarm.frame_hooks, "frame", max_count=swarm.random.choice((40, 120)))


async def kill_at_write(swarm: Swarm) -> None:
    await _kill_and_restart(swarm, swarm.write_hooks, "write", max_count=swarm.random.choice((8, 20)))


async def _kill_and_restart(swarm: Swarm, hooks: list[Hook], unit: str, max_count: int) -> None:
    number = swarm.random.choice(swarm.honest)

    def kill() -> None:
        if swarm.is_alive(number):
            swarm.log_fault(f"kill at a {unit}", number)
            swarm.kill(number)

    for _ in range(swarm.random.randint(1, 3)):
        await _count_down(hooks, number, swarm.random.randint(1, max_count), kill)
        await start_later(swarm, number)


async def press_ctrl_c(swarm: Swarm) -> None:
    number = await _catch_a_sender(swarm)
    if swarm.is_alive(number):
        swarm.log_fault("Ctrl+C", number)
        await interrupt(swarm, number)
        await start_later(swarm, number)


async def stop_cleanly(swarm: Swarm) -> None:
    """Let up to four peers hand over their votes at the same moment, and restart them later."""

    async def stop_and_return(number: int) -> None:
        if swarm.is_alive(number):
            swarm.log_fault("clean stop", number)
            await say_goodbye(swarm, number)
            await start_later(swarm, number)

    first = await _catch_a_sender(swarm)
    others = swarm.random.choices(swarm.honest, k=swarm.random.choice((0, 0, 3)))
    await asyncio.gather(*map(stop_and_return, sorted({first, *others})))


async def kill_everybody(swarm: Swarm) -> None:
    await _catch_a_sender(swarm)
    numbers = list(filter(swarm.is_alive, swarm.honest))
    swarm.log_fault("kill everybody", numbers)
    for number in numbers:
        swarm.kill(number)

    max_gap_s = swarm.random.choice((0.0, 3.0))
    swarm.random.shuffle(numbers)
    for number in numbers:
        await pause(swarm, max_gap_s)
        await swarm.start_unless_alive(number)


# --- the network ------------------------------------------------------------------------------------------------------


async def split_network(swarm: Swarm) -> None:
    await pause(swarm, 8.0)
    side = swarm.random.sample(swarm.honest, swarm.random.randrange(1, len(swarm.honest)))
    swarm.log_fault("partition", f"{sorted(side)} from the others")
    partition(swarm, side)
    await _heal_later(swarm, 15.0)


async def _heal_later(swarm: Swarm, max_s: float) -> None:
    await pause(swarm, max_s)
    swarm.log("heal")
    swarm.network.heal()


async def interrupt_votes(swarm: Swarm) -> None:
    """Interrupt several votes in a row, so that the next leaders find voters locked. Random moments rarely hit one."""
    kinds = ["CastVote"] * 5 + ["Committed"]
    if swarm.charter.quorum.faults:
        kinds += ["CastEndorsement", "EndorsementsAre"]
    for kind in swarm.random.choices(kinds, k=swarm.random.randint(2, 5)):
        await _cut_off_recipient(swarm, kind)
        # Mostly only the open streams break, so that the next attempt has everybody.
        await _heal_later(swarm, swarm.random.choice((0.0, 0.0, 4.0)))


async def _cut_off_recipient(swarm: Swarm, kind: str) -> None:
    """Wait for a frame of one kind to an honest peer, and cut that peer off before it arrives."""
    has_struck = asyncio.Event()

    def strike(_source: PeerId, target: PeerId, frame: bytes) -> None:
        if not has_struck.is_set() and target in swarm.number_of and frame_kind(frame) == kind:
            swarm.log_fault("cut off while voting", f"{swarm.number_of[target]} before a {kind}")
            swarm.network.partition([target])
            has_struck.set()

    with _hooked(swarm.frame_hooks, strike):
        await has_struck.wait()


async def freeze(swarm: Swarm) -> None:
    number = await _catch_a_sender(swarm)
    swarm.log_fault("freeze", number)
    swarm.network.freeze(id_of(number))
    await pause(swarm, 20.0)
    swarm.log(f"thaw {number}")
    swarm.network.thaw(id_of(number))


async def slow_link(swarm: Swarm) -> None:
    number = await _catch_a_sender(swarm)
    factor = swarm.random.choice((10, 100))
    swarm.log_fault("slow link", f"of {number}, {factor} times")
    swarm.network.slow(id_of(number), factor)
    await pause(swarm, 15.0)
    swarm.network.slow(id_of(number), 1.0)


# --- hardware ---------------------------------------------------------------------------------------------------------


async def slow_trainer(swarm: Swarm) -> None:
    number = swarm.random.choice(swarm.honest)
    swarm.log_fault("slow trainer", number)
    swarm.trainer_slowdowns[number] = swarm.random.choice((5.0, 20.0 if swarm.charter.training.round_seconds else 3.0))
    await pause(swarm, 20.0)
    swarm.trainer_slowdowns.pop(number, None)


async def flip_a_bit(swarm: Swarm) -> None:
    """Flip a bit of a peer's base, in the fragment of the open round."""
    number = await _catch_a_sender(swarm)
    ctx = swarm.contexts().get(number)
    if ctx is not None:
        swarm.log_fault("flipped bit", number)
        fragments = ctx.run.fragments
        first_chunk, _ = next(fragments.chunk_slices(fragments.of_round(ctx.round)))
        flip_bit(swarm, number, first_chunk.start)
        swarm.flipped.add(number)


async def spoil_means(swarm: Swarm) -> None:
    """Make one owner compute wrong means until the storm ends."""
    number = await _catch_a_sender(swarm)
    factor = swarm.random.choice((1e6, 1e6, 0.0, math.nan))
    # Only a recomputation exposes zeros, which may end after the commit. If the run tolerates no fault and a member's
    # peer is to blame, it then rightly halts (faulty/test_committed_forgeries.py).
    may_halt = swarm.run_info.verifies_means and not swarm.charter.quorum.faults
    if factor == 0.0 and may_halt and swarm.machines[number].member is not None:
        factor = 1e6
    if not swarm.owner_fault.factors:
        swarm.log_fault("faulty owner", f"{number}, by {factor:g}")
        swarm.owner_fault.factors[id_of(number)] = factor
        await asyncio.sleep(10.0)


# --- dropouts from secure sums ----------------------------------------------------------------------------------------


async def drop_out(swarm: Swarm) -> None:
    for phase in swarm.random.choices(list(Phase), k=swarm.random.randint(1, 2)):
        await pause(swarm, 5.0)
        await drop_out_in(swarm, phase)


async def drop_out_in(swarm: Swarm, phase: Phase) -> None:
    """Kill a peer, hang it or cut one of its links in this phase of a secure sum, if one gets there soon."""
    rng = swarm.random
    manner = rng.choice(("kill", "hang", "cut link"))
    victims = asyncio.Queue[Victim]()

    def strike(victim: Victim) -> None:
        swarm.log_fault(f"dropout by {manner}", f"{victim}, {phase}")
        swarm.counts["dropouts"].update((str(phase), str(victim.role)))
        victims.put_nowait(victim)
        match manner:
            case "kill":
                swarm.kill(victim.number)
            case "hang":
                swarm.network.freeze(id_of(victim.number))
            case _:
                swarm.network.cut(id_of(victim.number), id_of(victim.recipient))

    victim = await _lie_in_wait(swarm, Ambush(phase, {rng.choice(list(Role))}, strike, rng.randint(0, 2)), victims)
    if victim is not None:
        await start_later(swarm, victim.number)
        swarm.network.thaw(id_of(victim.number))
        swarm.network.mend(id_of(victim.number), id_of(victim.recipient))


async def _lie_in_wait(swarm: Swarm, ambush: Ambush, victims: asyncio.Queue[Victim]) -> Victim | None:
    def on_frame(source: PeerId, target: PeerId, frame: bytes) -> None:
        if target in swarm.number_of:
            ambush.on_frame(swarm, source, target, frame)

    with _hooked(swarm.frame_hooks, on_frame):
        for roles in (ambush.roles, set(Role)):
            ambush.roles = roles
            with suppress(TimeoutError):
                return await asyncio.wait_for(victims.get(), _PATIENCE_S)
    return None
