"""Draws a schedule's plan, mostly with a charter that `tapestry found` writes for randomly chosen options.

Only sizes differ from a real run: the vector and the deadlines are short, and masking groups may be small.
"""

import random
from collections.abc import Collection
from string import ascii_lowercase

from benchmarks.home.charters import TEXT
from peers.founding.options import RunOptions
from swarm.charter.manifest import Charter
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT, SECURE_MEMBERS
from tests.charters import PARAMETERS, lone_founders_charter, members_charter, shrink_charter
from tests.governing import change_charter
from tests.simulated.chaos.schedules.legacy import draw_legacy_run
from tests.simulated.chaos.schedules.plan import WITNESS, Family, Faults, Machine, Options, Plan, faults_of
from tests.simulated.swarm_helpers import id_of

_FAMILY_WEIGHTS = {Family.PUBLIC: 28, Family.PLAIN: 30, Family.SECURE: 27, Family.LEGACY: 13, Family.UPGRADED: 2}
_CHANCE_OF_FAULTS = {
    Faults.CRASHES: 0.8,
    Faults.NETWORK: 0.7,
    Faults.HARDWARE: 0.3,
    Faults.DROPOUTS: 0.7,
    Faults.MEMBER: 0.35,
    Faults.ROLLBACKS: 0.3,
    Faults.GOVERNANCE: 0.5,
}
_PARAMETERS_FOR_TWO_FRAGMENTS = 9_000_000
_SECOND_PEER = 10
"""The number of a peer that the charter does not name, and that shares its member's vote once it has joined."""


def draw_plan(seed: int, options: Options) -> Plan:
    """Return the plan of a seed. An option that names what the seed would have drawn anyway changes nothing."""
    rng = random.Random(f"plan {seed}")
    families = options.possible_families()
    (family,) = rng.choices(families, [_FAMILY_WEIGHTS[family] for family in families])
    faults = _draw_faults(rng, seed, family, options)
    late_threads = rng.random() < 0.1
    if options.late_threads is not None:
        late_threads = options.late_threads

    if family.is_legacy:
        charter, machines = draw_legacy_run(rng, family)
    elif family is Family.PUBLIC:
        charter, machines = _draw_public_run(rng, faults)
    else:
        charter, machines = _draw_consortium(rng, family, faults)
    # The name changes the run's id, and with it the order of the leaders.
    charter = change_charter(charter, run={"name": f"seed-{seed}"})
    return Plan(seed, family, tuple(faults), late_threads, charter, machines)


def _draw_faults(rng: random.Random, seed: int, family: Family, options: Options) -> list[Faults]:
    possible = faults_of(family)
    independent = [group for group in possible if group in _CHANCE_OF_FAULTS]
    chosen = {group for group in independent if rng.random() < _CHANCE_OF_FAULTS[group]} or {Faults.CRASHES}
    if {Faults.MEMBER, Faults.GOVERNANCE} <= chosen and random.Random(f"documents {seed}").random() < 0.5:
        chosen.add(Faults.DOCUMENTS)
    if options.faults is not None:
        chosen = set(options.faults)

    chosen.update(options.also)
    if Faults.DOCUMENTS in chosen:  # It is the faulty member that sends them.
        chosen.add(Faults.MEMBER)
    return [group for group in possible if group in chosen]


def _draw_public_run(rng: random.Random, faults: Collection[Faults]) -> tuple[Charter, dict[int, Machine]]:
    """Draw the founder's server, mostly two more admitted peers for the committee, and a few volunteers."""
    machines = [Machine(member=0, trains=False)]
    if rng.random() < 0.75:
        machines.append(Machine(member=0, trains=rng.random() < 0.5))
        machines.append(Machine(member=0, is_dialable=rng.random() < 0.6))
    else:
        machines.append(Machine(member=None))
    for _ in range(rng.randint(1, 2)):
        volunteer = Machine(member=None, is_dialable=rng.random() < 0.5, is_part_time=rng.random() < 0.3)
        volunteer.joins_late = rng.random() < 0.3
        machines.append(volunteer)
    if Faults.MEMBER in faults:  # A public run trusts its admitted peers, so the liar is a volunteer.
        machines.append(Machine(member=None, is_faulty=True))

    options = RunOptions(
        name="public", config_json="{}", warmup_steps=0, is_open=True, is_public=True, round_seconds=_draw_round_s(rng)
    )
    charter = lone_founders_charter(options, _draw_parameters(rng), corpora=(TEXT,))
    return _shrink(rng, charter, faults), dict(enumerate(machines))


def _draw_consortium(
    rng: random.Random, family: Family, faults: Collection[Faults]
) -> tuple[Charter, dict[int, Machine]]:
    is_secure = family is Family.SECURE
    # A simulated witness admits peers by the founding charter, so it cannot follow changes of members and keys.
    has_witness = not is_secure and {Faults.GOVERNANCE, Faults.DOCUMENTS}.isdisjoint(faults) and rng.random() < 0.25
    if has_witness:
        members = 3 if Faults.MEMBER in faults else rng.choice((2, 3))
    else:
        (members,) = rng.choices((3, 4, 5, 6, 7), weights=(0 if Faults.MEMBER in faults else 5, 13, 1.5, 1.5, 0.5))
    can_divide = members >= 2 * SECURE_MEMBERS
    has_two_regions = (is_secure or can_divide) and rng.random() < 0.5
    countries = ["JP" if has_two_regions and member % 2 else "DE" for member in range(members)]

    faulty_members = []
    if Faults.MEMBER in faults:
        # Secure sums leave out only one member at a time, so two could stop them.
        faulty_members = rng.sample(range(members), 2 if members == 7 and countries[1] == "DE" and not is_secure else 1)
    machines = {n: Machine(n, country, is_faulty=n in faulty_members) for n, country in enumerate(countries)}
    if members <= 4 and rng.random() < 0.3:
        member = rng.randrange(members)
        machines[_SECOND_PEER] = Machine(
            member, countries[member], trains=rng.random() < 0.7, joins_late=True, is_faulty=member in faulty_members
        )
    # So few are behind NAT that every quorum and every region keeps an honest peer that can be dialled.
    if not has_witness and rng.random() < 0.4:
        for number in rng.sample(sorted(machines), 1 if faulty_members or members < 5 else 2):
            machines[number].is_dialable = False

    is_timed = rng.random() < (0.25 if is_secure else 0.7)
    options = RunOptions(
        name="consortium",
        config_json="{}",
        warmup_steps=0,
        faults=len(faulty_members) or None,
        aggregation="secure_sum" if is_secure else "mean",
        round_seconds=_draw_round_s(rng) if is_timed else None,
        wait=None if is_timed or (is_secure and rng.random() < 0.6) else True,
        codec=rng.choice((None, None, "float32" if is_secure else "int8")),
    )
    country_by_name = dict(zip(ascii_lowercase, countries, strict=False))
    charter = members_charter(options, country_by_name, _draw_parameters(rng), [id_of(WITNESS)] if has_witness else [])
    if is_secure and can_divide:  # With the groups of `found`, it would take 17 members to have two.
        is_by_region = has_two_regions and not faulty_members and rng.random() < 0.5
        aggregation = {"group_size": SECURE_MEMBERS + 1, "across_regions": not is_by_region}
        charter = change_charter(charter, aggregation=aggregation)
    return _shrink(rng, charter, faults), machines


def _draw_round_s(rng: random.Random) -> float:
    return rng.choice((2.0, 3.0, 4.0))


def _draw_parameters(rng: random.Random) -> int:
    """Draw the size of the planned model. Fragments are rare, because their many chunks are expensive."""
    return _PARAMETERS_FOR_TWO_FRAGMENTS if rng.random() < 0.04 else PARAMETERS


def _shrink(rng: random.Random, charter: Charter, faults: Collection[Faults]) -> Charter:
    # Peers poll, so every virtual second costs real time. A faulty member makes them wait for many deadlines.
    ceiling_s = 3.0 if Faults.MEMBER in faults else 10.0
    if charter.training.fragments > 1:
        ceiling_s *= 3  # Voters ask an owner for its many chunks one by one, within half of the ceiling.
    charter = change_charter(charter, deadlines={"floor_s": 1.0, "ceiling_s": ceiling_s})
    chunks = MIN_CHUNKS_PER_FRAGMENT if charter.training.fragments > 1 else rng.choice((2, 3, 4, 4, 6))
    return shrink_charter(charter, chunks)
