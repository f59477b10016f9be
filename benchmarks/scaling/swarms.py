"""Lists the swarms that `tapestry bench scaling` measures. Each becomes one named *row* of its report.

The main row has equal peers and the hyperparameters that `tapestry found` chooses today. The others change one thing:
they take the settings of an earlier release, or have peers that are absent, slow or unequal.

In a *short* setting every swarm has the same rounds, and in a *long* one the same number of tokens (`setting.py`).
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from benchmarks.scaling.jobs import Size
from benchmarks.scaling.setting import Setting
from benchmarks.scaling.training import Swarm
from peers.founding.hyperparameters import round_to_two_digits
from swarm.charter.manifest import Charter, Mean, Nesterov, Reduce

# The names of the rows.
DEFAULTS = "defaults"
RELEASE_0_9 = "0.9"
RELEASE_0_8 = "0.8"
CEILING = "averaged in every step"
PUBLIC = "public run's rounds"
MISSING = "a third missing"
UNEQUAL = "speeds 1 to 10"
NIGHTS = "1 by day, 50 by night"
LATE = "a whole step late"
CONTIGUOUS = "contiguous fragments"

USUAL_PEERS = 8
MANY_PEERS = 32
_NIGHT_PEERS = 50
SLOW_PEERS = {1: 8, 2: 20, USUAL_PEERS: 8}
"""Maps a number of ordinary peers to the number of slow ones that join them."""
_SLOW_SPEED = 0.1
_MAX_SPEED = 10.0
"""The fastest peer of the public run, relative to the slowest. The speeds between are evenly spaced in logarithm."""
_OUTER_0_9 = Nesterov(lr=1.8, momentum=0.0, full_lr_peers=8)
"""The outer step that `tapestry found` chose in release 0.9."""


@dataclass(frozen=True)
class Row:
    """One swarm to measure."""

    name: str
    charter: Charter
    swarm: Swarm
    searches_rate: bool = False
    """Whether its inner learning rate is tuned, instead of taken from the charter."""


def slow_peers_row_name(peers: int) -> str:
    """Return the name of the row in which slow peers join this many ordinary ones."""
    return f"{peers} plus {SLOW_PEERS[peers]} at a tenth of the speed"


def release_0_9_row_name(name: str) -> str:
    """Return the name of the row that differs from the named one only in having the outer step of release 0.9."""
    return RELEASE_0_9 if name == DEFAULTS else f"{name}, {RELEASE_0_9}"


def short_rows(setting: Setting, peers: int) -> Iterator[Row]:
    """Yield the rows of a short setting for a number of ordinary peers. All have the same number of rounds."""
    defaults = setting.defaults
    equal = setting.swarm(peers)
    yield from _with_both_outer_steps(DEFAULTS, defaults, equal)
    yield Row(RELEASE_0_8, setting.release_0_8, equal)
    if peers == USUAL_PEERS:
        yield Row(f"{RELEASE_0_8}, best rate", setting.release_0_8, equal, searches_rate=True)
        yield Row(MISSING, defaults, replace(equal, missing_share=1 / 3))
        yield Row(UNEQUAL, defaults, _unequal(equal))
    if peers in SLOW_PEERS:
        # The ordinary peers come first, so they get the same batches as without the slow ones.
        speeds = equal.speeds + (_SLOW_SPEED,) * SLOW_PEERS[peers]
        yield Row(slow_peers_row_name(peers), defaults, replace(equal, speeds=speeds))


def long_rows(setting: Setting, size: Size, peers: int, *, is_rough: bool) -> Iterator[Row]:
    """Yield the rows of a long setting, which all train on the same tokens. `is_rough` adds harder conditions."""
    steps = max(1, size.steps // peers)
    usual = setting.defaults.training
    defaults, equal = setting.with_sync_interval(peers, steps, max(1, steps // size.outer_steps))
    yield from _with_both_outer_steps(DEFAULTS, defaults, equal)

    if peers == USUAL_PEERS:
        yield Row(CEILING, _in_every_step(defaults, peers), replace(equal, rounds=steps, delay_steps=0))
        yield from _with_both_outer_steps(PUBLIC, *setting.with_sync_interval(peers, steps, usual.inner_steps))

    if peers == USUAL_PEERS and is_rough:
        # Two thirds of the peers need half as many rounds again for the same tokens.
        missing = replace(equal, missing_share=1 / 3, rounds=equal.rounds * 3 // 2)
        yield from _with_both_outer_steps(MISSING, defaults, missing)
        yield from _with_both_outer_steps(UNEQUAL, defaults, _unequal(equal))
        training = replace(defaults.training, fragment_layout="contiguous")
        yield Row(CONTIGUOUS, replace(defaults, training=training), equal)

    if peers == MANY_PEERS and is_rough:
        yield from _with_both_outer_steps(LATE, defaults, replace(equal, delay_steps=math.ceil(equal.delay_steps)))
        charter, full_swarm = setting.with_sync_interval(_NIGHT_PEERS, steps, usual.fragments)  # one step a round
        yield from _with_both_outer_steps(NIGHTS, charter, _only_by_night(full_swarm, size.steps))


def _only_by_night(swarm: Swarm, total_steps: int) -> Swarm:
    """Return a swarm whose first peer is alone by day, with enough rounds of one step to make `total_steps`."""
    nights = replace(swarm, has_nights=True)
    rounds = 0
    steps = 0
    while steps < total_steps:
        rounds += 1
        steps += len(nights.present(rounds))
    return replace(nights, rounds=rounds)


def _with_both_outer_steps(name: str, charter: Charter, swarm: Swarm) -> tuple[Row, Row]:
    """Return a row with today's outer step, and the same row with that of release 0.9."""
    return Row(name, charter, swarm), Row(release_0_9_row_name(name), replace(charter, outer=_OUTER_0_9), swarm)


def _unequal(equal: Swarm) -> Swarm:
    """Return a swarm with the same total speed, whose fastest peer is ten times as fast as its slowest."""
    peers = len(equal.speeds)
    speeds = [_MAX_SPEED ** (peer / (peers - 1)) for peer in range(peers)]
    return replace(equal, speeds=tuple(round(peers * speed / sum(speeds), 3) for speed in speeds))


def _in_every_step(charter: Charter, peers: int) -> Charter:
    """Return a charter that takes the exact mean of all weights after every step, as an upper limit for any swarm.

    Its peers cannot drift apart, so a higher inner rate replaces the outer momentum.
    """
    usual = charter.training
    rate = round_to_two_digits(usual.inner_lr * peers)
    decay = usual.inner_weight_decay / (2 * peers)
    return replace(
        charter,
        training=replace(usual, inner_steps=1, fragments=1, inner_lr=rate, inner_weight_decay=decay),
        outer=Nesterov(lr=1.0, momentum=0.0),
        reduce=Reduce(codec="float32"),
        aggregation=Mean(),
    )
