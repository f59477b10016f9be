"""Chooses the optimizer settings of a round that averages gradients, from those that its trainers have declared.

Trainers that run the same script declare the same settings, and the round then makes exactly their step. They differ
if a newcomer's schedule begins anew, or if a peer is faulty. So the *layout* with the most votes counts, which is the
algorithms and the parameter groups, and each hyperparameter is the median among the trainers with that layout. A tie
goes to whatever is closer to the last round, so a newcomer cannot take a lone trainer back to its warm-up.

Every record states the outcome in its `OuterStep`, and voters recompute it from the roster and the previous record.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from swarm.chain.roster import Roster, median_votes_of
from swarm.chain.run import Run
from swarm.vector.optimizer_settings import Layout, OptimizerSettings, ParameterGroup
from swarm.vector.outer import OuterStep


def declared_step(run: Run, before: OuterStep | None, roster: Roster) -> OuterStep:
    """Return the outer step of a round with updates. `before` is the step in the previous record, if any."""
    before = before or OuterStep()
    declared: dict[int, OptimizerSettings] = {}
    for index in roster.trainers:
        settings = roster.participants[index].optimizer
        if settings is not None:
            declared[index] = settings
    if not declared:  # such updates contain only residuals, and the base must not coast on momentum
        return replace(before, fade=0.0)

    votes = median_votes_of(run, roster.participants, list(declared))
    settings = agreed_settings(list(declared.values()), votes, before.optimizer)
    is_same_optimizer = before.optimizer is not None and before.optimizer.layout == settings.layout
    return OuterStep(
        optimizer=settings,
        optimizer_steps=before.optimizer_steps + 1 if is_same_optimizer else 1,
        global_steps=before.global_steps + 1,
    )


def agreed_settings(
    declared: Sequence[OptimizerSettings], votes: Sequence[int], last: OptimizerSettings | None
) -> OptimizerSettings:
    """Return the settings that count, given each trainer's declaration and votes, and the last round's settings."""
    votes_by_layout = Counter[Layout]()
    for settings, vote in zip(declared, votes, strict=True):
        votes_by_layout[settings.layout] += vote
    last_layout = None if last is None else last.layout
    layout = max(votes_by_layout, key=lambda layout: (votes_by_layout[layout], layout == last_layout))

    agreeing = [index for index, settings in enumerate(declared) if settings.layout == layout]
    agreeing_votes = [votes[index] for index in agreeing]
    reference = last if last is not None and layout == last_layout else declared[agreeing[0]]

    groups: list[ParameterGroup] = []
    for position, group in enumerate(reference.groups):
        numbers_by_trainer = [declared[index].groups[position].numbers for index in agreeing]
        values_by_field = zip(*numbers_by_trainer, strict=True)
        medians = [
            _median(values, agreeing_votes, near) for values, near in zip(values_by_field, group.numbers, strict=True)
        ]
        groups.append(ParameterGroup(group.algorithm, *medians))
    return replace(reference, groups=tuple(groups))


def _median(values: Sequence[float], votes: Sequence[int], near: float) -> float:
    """Return the median by votes. If there are two, return the one that is closer to `near`."""
    ascending = sorted(zip(values, votes, strict=True))
    low = _first_with_half_the_votes(ascending)
    high = _first_with_half_the_votes(ascending[::-1])
    return min(low, high, key=lambda value: abs(value - near))


def _first_with_half_the_votes(voted: Sequence[tuple[float, int]]) -> float:
    total_votes = sum(votes for _, votes in voted)
    votes_so_far = 0
    for value, votes in voted:
        votes_so_far += votes
        if 2 * votes_so_far >= total_votes:
            return value
    raise AssertionError("the last value has all the votes")
