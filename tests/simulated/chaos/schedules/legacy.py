"""Draws runs with rules that `tapestry found` no longer writes, but that stored charters and `charter new` still have.

Their means are not verified, their secure sums have no groups, and their quorum may be `available`, under which both
sides of a partition continue. The family `upgraded` has only rules that release 0.8 knows.
"""

import random

from benchmarks.home.charters import without_older_peers
from swarm.charter.manifest import Admission, Charter, Mean, Quorum, RateDecay, Region, SecureSum, Weights
from swarm.charter.needs import with_needs
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT, SECURE_MEMBERS
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_adaptive_outer_step, with_timed_rounds
from tests.simulated.chaos.schedules.plan import WITNESS, Family, Machine
from tests.simulated.swarm_helpers import id_of

_COUNTRIES = ("DE", "JP", "US")
_ROUND_TOKENS = 3000


def draw_legacy_run(rng: random.Random, family: Family) -> tuple[Charter, dict[int, Machine]]:
    """Return a charter and its machines."""
    is_upgraded = family is Family.UPGRADED
    is_secure = rng.random() < 0.3
    quorum = "majority"
    if not is_secure:
        quorum = rng.choice(("majority", "available") if is_upgraded else ("majority", "available", "committee"))
    genesis = rng.randint(SECURE_MEMBERS if is_secure else 2, 4)
    has_witness = quorum == "majority" and rng.random() < (0.7 if genesis == 2 else 0.2)
    countries = _COUNTRIES[: rng.randint(1, 3)]

    fragments = 2 if rng.random() < 0.1 and not (is_secure and is_upgraded) else 1
    chunk_elements = 256 if is_secure else rng.choice((200, 256, 1200))
    charter = legacy_charter(
        genesis,
        witnesses=(id_of(WITNESS),) if has_witness else (),
        # One more short chunk makes the fragments differ in size.
        elements=1200 if fragments == 1 else fragments * MIN_CHUNKS_PER_FRAGMENT * chunk_elements + 70,
        chunk_elements=chunk_elements,
        ceiling_s=10.0,
        regions=tuple(Region(name=code.lower(), jurisdictions=(code,)) for code in countries),
    )
    charter = change_charter(charter, training={"fragments": fragments}, quorum=Quorum(kind=quorum))
    if quorum == "committee":
        charter = change_charter(charter, members=charter.members[:1], admission=Admission(kind="mixed"))
    elif quorum == "available":
        charter = change_charter(charter, admission=Admission(kind="open"))

    due = rng.choice(("steps", "tokens") if is_upgraded else ("steps", "tokens", "seconds", "seconds"))
    if due == "seconds":
        charter = with_timed_rounds(charter, rng.choice((1.0, 3.0, 6.0)), kind=quorum)
    elif due == "tokens":
        charter = change_charter(charter, training={"target_tokens": _ROUND_TOKENS}, weights=Weights(policy="tokens"))
    charter = with_needs(_with_secure_sums(charter) if is_secure else _draw_plain_means(rng, charter))

    if not is_upgraded and rng.random() < 0.25:  # The decay of the learning rate may begin among the faults.
        decay = RateDecay(from_round=rng.randrange(6), rounds=100, tokens=rng.choice((0, 100_000, 400_000)))
        charter = with_adaptive_outer_step(charter, decay)
    if not is_upgraded and rng.random() < 0.5:
        charter = without_older_peers(charter)
    return charter, _draw_machines(rng, charter)


def _with_secure_sums(charter: Charter) -> Charter:
    secure_sum = SecureSum(block_elements=64, initial_rms=0.1, across_regions=len(charter.regions) > 1)
    return change_charter(charter, aggregation=secure_sum, training={"waits": True}, weights={"policy": "uniform"})


def _draw_plain_means(rng: random.Random, charter: Charter) -> Charter:
    reduce = {
        "codec": rng.choice(("int8", "int2", "int3", "int4", "bfloat16", "float32")),
        "result_codec": rng.choice(("", "", "int8", "int3", "int2")),
        "levels": rng.choice((1, 2, 2)),
    }
    training = {"waits": rng.random() < 0.5}
    return change_charter(charter, reduce=reduce, training=training, aggregation=Mean(guarded=rng.random() < 0.5))


def _draw_machines(rng: random.Random, charter: Charter) -> dict[int, Machine]:
    """Draw the genesis peers and some newcomers. The first ones are dialable trainers, and enough for a sum."""
    genesis = len(charter.genesis.peers)
    needed_trainers = SECURE_MEMBERS if isinstance(charter.aggregation, SecureSum) else 1
    machines = {}
    for number in range(max(3, genesis + rng.randint(0, 2))):
        is_volunteer = charter.quorum.kind == "committee" and number >= genesis
        machines[number] = Machine(
            member=None if is_volunteer else number % len(charter.members),
            country=_COUNTRIES[number % len(charter.regions)],
            trains=number < needed_trainers or rng.random() < 0.8,
            is_dialable=number < needed_trainers or rng.random() < 0.75,
            is_part_time=rng.random() < 0.3,
            joins_late=number >= genesis,
        )
    return machines
