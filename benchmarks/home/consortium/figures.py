"""Defines the result of `tapestry bench home --members`, and its targets, which are called *bars*.

A *pass* is one round for each fragment of the model. Times are measured from the first job's first step on.
"""

from typing import Literal

import msgspec

from benchmarks.home.consortium.setup import ConsortiumSetup
from benchmarks.home.figures import Bar, Document

Activity = Literal[
    "computing", "starting", "checkpointing", "loading", "exchanging", "waiting", "scoring", "leaving", "no_gateway"
]
"""What a running job does. `report.py` describes each."""
MIN_PASSES = 3
_MAX_TOKEN_COST = 0.05
_MAX_REPEATED_SHARE = 0.10


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the charter that decide the pace of the rounds."""

    fragments: int
    inner_steps: int
    step_s: float
    """The time of a step at the stated speed."""
    waits: bool
    group_size: int
    has_quality_votes: bool


class ConsortiumDocument(Document, frozen=True, kw_only=True):
    """The result of a simulated consortium. In the inherited figures, each member counts as a PC.

    `compute_share` is the share of their allocated time in which GPUs compute, whether or not those steps count.
    `counted_share` is the share of their steps that count, as `steps.py` defines that. Here and in the tokens per GPU
    hour, steps also count if they are still on their way into a round when the simulation ends (`open_share`).
    """

    consortium: ConsortiumSetup
    plan: Plan
    tokens_per_gpu_hour: float | None
    """The counted tokens for each hour in which a GPU is allocated to a job."""
    tokens_per_gpu_hour_alone: float | None
    """The same for the same jobs without Tapestry, which also start up and write checkpoints."""
    token_cost: float | None
    """The share of the latter that Tapestry costs."""
    open_share: float | None
    """The share of all steps that a gateway or a node still held at the end."""
    passes: float
    job_time_shares: dict[Activity, float]
    """The share of each activity in the allocated time."""
    steps_per_pass: float | None
    """The steps that the average training job makes in the time of a pass."""
    mean_round_s: float | None
    median_reduce_s: float | None
    mean_contributors: float | None
    """The number of members that the average round has counted."""

    repeated_upload_share: float | None
    """The bytes of updates that were sent again or in vain (`uploads.py`), as a share of all uploaded bytes."""
    repeated_update_share: float | None
    """The same bytes as a share of those of updates alone, without means, verification and catching up."""
    sums: int
    """The number of attempts in which updates were sent."""
    failed_sums: int
    """The number of those that did not change the model."""
    lost_updates: int
    """How often a living node has dropped its job's steps. `counted_share` also covers those lost in failures."""
    failures: int
    """How often a node has died."""
    requeues: int


def judge(figures: ConsortiumDocument, max_pass_steps: int) -> list[Bar]:
    """Return the bars. `max_pass_steps` is the number of steps that release 0.10 planned for a pass."""
    setup = figures.consortium
    bars = [
        Bar("forks", 0, met=figures.forks == 0),
        Bar("errors", 0, met=not figures.errors),
        Bar("rounds", setup.rounds or 1, met=figures.rounds >= (setup.rounds or 1)),
    ]
    # A node needs many minutes to restart with a large model, so the bars on time are for runs without failures.
    if not setup.failure_share:
        # Most of the cost arises when a job ends or starts, so a shorter simulation would flatter it.
        is_long_enough = figures.passes >= MIN_PASSES and figures.requeues >= setup.members
        cost = figures.token_cost if is_long_enough else None
        steps = figures.steps_per_pass
        bars.append(Bar("token_cost", _MAX_TOKEN_COST, met=None if cost is None else cost <= _MAX_TOKEN_COST))
        bars.append(Bar("steps_per_pass", max_pass_steps, met=None if steps is None else steps <= max_pass_steps))

    repeated_share = figures.repeated_upload_share
    lacks_failures = setup.failure_share > 0 and figures.failures == 0
    repeats_little = None if repeated_share is None or lacks_failures else repeated_share <= _MAX_REPEATED_SHARE
    bars.append(Bar("repeated_upload_share", _MAX_REPEATED_SHARE, met=repeats_little))
    return bars
