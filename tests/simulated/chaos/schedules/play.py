"""Plays one schedule: a *storm*, in which all its faults and commands strike at once, and then the recovery.

A faulty member misbehaves from the first round to the last. It draws a new mood when the storm ends and then keeps it,
so that waiting for it to relent cannot pass for progress.
"""

import asyncio
import random
from collections.abc import Callable, Generator
from contextlib import ExitStack, chdir, contextmanager, suppress
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np

from benchmarks.memory_network import run_virtual
from benchmarks.seeded_masks import seeded_masks
from benchmarks.shared_work import memoised
from swarm.charter.manifest import Mean
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from tests.faulty_owner import faulty_owners
from tests.hash_seed import replay
from tests.simulated.chaos.arbitrary.adversary import Adversary
from tests.simulated.chaos.invariants import check_bugs
from tests.simulated.chaos.late_threads import late_threads
from tests.simulated.chaos.schedules import faults, governance
from tests.simulated.chaos.schedules.families import draw_plan
from tests.simulated.chaos.schedules.old_disks import restore_old_disks
from tests.simulated.chaos.schedules.plan import WITNESS, Family, Faults, Options, Plan
from tests.simulated.chaos.schedules.recovery import wait_for_recovery
from tests.simulated.chaos.schedules.safety import SafetyWatch
from tests.simulated.chaos.schedules.seeds import Outcome, OverdueError, processor_time_limit
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.swarm_helpers import latest_round, narrow_broadcast_tree
from tests.simulation import CREATED_S, FakeTrainer

STORMS_S = (8.0, 8.0, 12.0, 20.0)
"""The lengths of a storm. Faults that have not struck by its end are dropped."""
TIME_LIMIT_S = 120.0
"""The processor time after which a schedule fails."""
_INNER_STEPS = 8
_UPDATE_RMS = 0.01


def play(seed: int, options: Options, notify: Callable[[str], None] = lambda text: None) -> Outcome:
    """Play one schedule. If a check fails, the AssertionError says how to replay it."""
    try:
        return play_plan(draw_plan(seed, options), notify)
    except (Exception, OverdueError) as error:
        raise AssertionError(f"seed {seed}: {error!r}\nreplay: {replay_command(seed, options)} -v") from error


def replay_command(seed: int, options: Options) -> str:
    return replay(" ".join([f"python -m tests.simulated.chaos.schedules --seed {seed}", *options.arguments()]))


def play_plan(plan: Plan, notify: Callable[[str], None] = lambda text: None) -> Outcome:
    """Play a plan on a loop of its own, and raise AssertionError if a check fails."""
    swarm = Swarm(plan, notify)
    safety = SafetyWatch(swarm)
    adversary = Adversary(swarm) if swarm.faulty else None
    corruption = faulty_owners(swarm.owner_fault) if adversary is None else adversary.corrupting_nodes()
    # The patches are made outside the loop, so that they are undone even if the time limit abandons its tasks.
    with _surroundings(plan), safety.watching(), corruption, processor_time_limit(TIME_LIMIT_S):
        return run_virtual(_play_and_check(swarm, safety, adversary))


async def _play_and_check(swarm: Swarm, safety: SafetyWatch, adversary: Adversary | None) -> Outcome:
    plan = swarm.plan
    swarm.log(f"{plan.family} run with {', '.join(plan.features)}; faults: {' '.join(plan.faults)}")
    for number, machine in plan.machines.items():
        swarm.log(f"{number} is {machine}")
    swarm.counts["swarms"].update(plan.features)
    swarm.counts["fault_groups"].update(map(str, plan.faults))

    try:
        recovery_s = await _supervise(swarm, asyncio.create_task(_storm_and_recover(swarm, adversary)))
        safety.check_recovered()
    finally:
        safety.check()  # A fork or a bug also explains a stall better than the stall itself.

    if adversary is not None:
        adversary.stop()
        swarm.counts["faulty_peers"] = adversary.tamperer.deeds
    await swarm.finish()
    check_bugs(swarm)
    return Outcome(plan.family, latest_round(swarm), recovery_s, swarm.events_digest, swarm.counts)


async def _storm_and_recover(swarm: Swarm, adversary: Adversary | None) -> float:
    late_peers = [number for number in swarm.honest if number != WITNESS and swarm.machines[number].joins_late]
    if swarm.plan.family is Family.UPGRADED:
        await restore_old_disks(swarm, [number for number in swarm.honest if number not in late_peers])
        late_peers = swarm.honest  # They are upgraded one after the other.
    for number in swarm.honest:
        if number not in late_peers:
            await swarm.start_unless_alive(number)
    if adversary is not None:
        adversary.start()

    commands = asyncio.create_task(governance.govern(swarm))
    with suppress(TimeoutError):
        async with asyncio.timeout(swarm.random.choice(STORMS_S)), asyncio.TaskGroup() as storm:
            for number in late_peers:
                storm.create_task(faults.start_later(swarm, number))
            for fault in faults.draw_faults(swarm):
                storm.create_task(fault(swarm))

    swarm.log("the storm is over")
    faults.end_faults(swarm)
    if adversary is not None:
        adversary.change_mood()
    return await wait_for_recovery(swarm, commands)


async def _supervise(swarm: Swarm, course: asyncio.Task[float]) -> float:
    """Return the course's result. Meanwhile, end banned peers as their own processes would, and stop at a bug."""
    try:
        while not course.done():
            await asyncio.wait([course], timeout=0.5)
            swarm.end_excluded_peers()
            check_bugs(swarm)
            governance.check_logs(swarm)
        return course.result()
    finally:
        course.cancel()


@contextmanager
def _surroundings(plan: Plan) -> Generator[None]:
    """Make a schedule repeatable, and sometimes shrink a limit, so that a small swarm behaves like a large one."""
    rng = random.Random(f"limits {plan.seed}")
    contexts = [
        memoised(),
        seeded_masks(f"masks {plan.seed}"),
        patch("peers.cli.run.set_.unix_s", lambda: CREATED_S),
        patch("swarm.observer.rollback.unix_s", lambda: CREATED_S),
    ]
    if not plan.family.is_legacy:
        contexts.append(patch.object(FakeTrainer, "make_update", _make_update))
    if plan.late_threads:
        contexts.append(late_threads(plan.seed))
    if rng.random() < 0.25:  # Owners keep few chunks open, so that senders wait.
        contexts.append(patch("swarm.reduce.attempt.WINDOW_CHUNKS", 2))
    if rng.random() < 0.25:
        contexts.append(narrow_broadcast_tree(fan_out=rng.choice((1, 2))))
    if rng.random() < 0.25 and isinstance(plan.charter.aggregation, Mean):  # Regions split into cohorts.
        cohort_peers = rng.choice((2, 3))
        contexts.append(patch("swarm.reduce.group_tree.MAX_GROUP_PEERS", cohort_peers))
        contexts.append(patch("swarm.reduce.input_lists.MAX_GROUP_PEERS", cohort_peers))

    if Faults.DOCUMENTS in plan.faults and rng.random() < 0.5:
        contexts.append(patch("swarm.charter.epochs.MAX_OWN_REVOCATIONS", 6))

    # Commands write proposals and keys into the current folder.
    with TemporaryDirectory() as folder, chdir(folder), ExitStack() as stack:
        for context in contexts:
            stack.enter_context(context)
        yield


def _make_update(trainer: FakeTrainer, head: Head) -> Update:
    """Return an update of the size that `found` plans for: a direction that all peers share, plus noise."""
    size = head.base_N.size
    direction_N = np.sign(np.sin(np.arange(size, dtype=np.float32)))
    noise_N = trainer._random.standard_normal(size, dtype=np.float32)
    training = head.rules.charter.training
    tokens = _INNER_STEPS * training.batch_size * training.sequence_length
    update_N = np.float32(_UPDATE_RMS) * (np.float32(0.3) * direction_N + noise_N)
    return Update(update_N, tokens, step_s=training.round_seconds / _INNER_STEPS)
