"""Fits a new run with secure aggregation to its recipe, and refuses wishes that contradict it. Pure."""

from msgspec.structs import replace

from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import CharterError

_FIRST_SHARE = 0.5
"""The root mean square of a first update, as a share of its steps' rates together. Measured: 0.37 after ten steps."""
_FLOOR_SHARE = 1 / 8
"""Of the first expected value. A block that has rested, as A does while B is zero, then gets room for a next update."""


def refuse_contradictions(*, weights: str, waits: bool | None, fragments: int | None, quorum: str | None) -> None:
    """Raises CharterError for typed options that secure sums cannot follow."""
    for is_typed, option, why in (
        (weights == "tokens", "--weights tokens", "they have uniform weights, since token counts do not fit 16 bits"),
        (waits is False, "--no-wait", "their trainers wait for each round"),
        ((fragments or 1) > 1, "--fragments", "they take the whole update in each round"),
        (quorum == "committee", "--quorum committee", "a majority commits their rounds"),
    ):
        if is_typed:
            raise CharterError(f"{option} does not go with secure sums: {why}. Leave it out")


def with_ranges(charter: Charter) -> Charter:
    """The draft of a charter whose secure sums expect the updates of its rate and warm-up, if its model is adopted.

    Such a model's first updates are up to a thousand times shorter than a new one's. The usual range would round them
    to noise.
    """
    rule, training = charter.aggregation, charter.training
    if not (isinstance(rule, SecureSum) and charter.model.checkpoint_digest and training.mode == "diloco"):
        return charter
    steps, warmup_steps = training.inner_steps, max(1, training.recipe.warmup_steps)
    rising = min(steps, warmup_steps)
    full_steps = rising * (rising + 1) / (2 * warmup_steps) + steps - rising
    first = float(f"{_FIRST_SHARE * training.inner_lr * full_steps:.2g}")
    return replace(charter, aggregation=replace(rule, initial_rms=first, floor_rms=_FLOOR_SHARE * first))
