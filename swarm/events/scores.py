"""Events about how good the Shared Base is on this peer's own data."""

from typing import Literal

from swarm.events.base import Event

ScoreKind = Literal["loss", "exam", "metric"]


class BaseScored(Event, frozen=True, kw_only=True):
    """This peer has scored a Shared Base, and compared it with earlier ones on the same examples."""

    round: int
    """The round that produced this base, or 0 for the initial weights."""
    name: str
    """The name of the data set, exam or metric."""
    kind: ScoreKind = "loss"
    """A held-out loss in nats per token, the share of right answers in an exam, or a metric of a user's loop."""
    language: str = ""
    dataset: str = ""
    """The policy's data set with the examples. It is empty if they may be any of the peer's data."""
    higher_is_better: bool = False
    value: float
    start: float
    """The score of the first base that this peer has scored on these examples."""
    start_round: int = 0
    interval: tuple[float, float] | None = None
    """The paired 95 % confidence interval of `value - start`. The first score, or one of few examples, has none."""
    best: float
    best_round: int
    is_worse: bool = False
    """Whether `value` is clearly worse than `best`."""
    examples: int = 0
    """The number of sequences, questions or values behind the score."""
