"""The default recipe for inner steps in a new run's charter."""

from typing import Literal

from swarm.charter.manifest import RateDecay, Recipe
from swarm.charter.rules import MAX_INNER_STEPS


def usual_recipe(
    mode: Literal["diloco", "gradient"], optimizer: Literal["adamw", "muon"], inner_steps: int, rounds: int | None
) -> Recipe:
    """Settings that work well for language models. Mode `gradient` has no inner optimizer, and so no recipe.

    Args:
        inner_steps: in a round.
        rounds: planned for the run; None if unknown.
    """
    if mode == "gradient":
        return Recipe(optimizer=optimizer)
    return Recipe(
        optimizer=optimizer,
        beta2=0.95,
        decays_vectors=False,
        max_grad_norm=1.0,
        warmup_steps=_warmup_steps(inner_steps, rounds),
    )


def usual_decay(rounds: int | None) -> RateDecay:
    """Over the last fifth of the rounds, at least over one."""
    if rounds is None:
        return RateDecay()
    falling = max(1, rounds // 5)
    return RateDecay(from_round=rounds - falling + 1, rounds=falling)


def _warmup_steps(inner_steps: int, rounds: int | None) -> int:
    """A fifth of the first round, since more would hurt short runs; or a hundredth of the run if that is longer."""
    return min(MAX_INNER_STEPS, max(inner_steps // 5, inner_steps * (rounds or 0) // 100))
