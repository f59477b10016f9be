"""The quality check that follows every stage of a build, which a recipe configures in its `[gate]` table.

A *build* fine-tunes the Shared Base into a member's own model, in *stages* of training that its *recipe* lists. A stage
is accepted if it meets three conditions:

1. In the languages that no stage trains on, the loss is not much higher than the Shared Base's.
2. The model has not memorised the *canaries*, which are random secrets planted in the training data. A canary's
   *exposure* measures in bits how much the model prefers it to other random secrets.
3. The scores on the recipe's evaluation tasks are within their limits.

A missing result counts as a failure. The policy's `require_held_out` decides whether a stage may go without text for
the first condition (`scoring_plan.py`). This module only compares scores, and does no I/O.
"""

import math
from collections.abc import Collection, Sequence

from peers.tools.build.scores import Evaluation, TaskScore
from peers.tools.build.settings import Limits, TaskLimits


def missing_held_out(
    own: Collection[str], held_out: Collection[str], before: Collection[str], *, is_required: bool = True
) -> tuple[str, ...]:
    """Return a sentence for each kind of held-out text that the check needs and lacks. Callers ask before training.

    Args:
        own: the languages that a stage trains on.
        held_out: the languages that have text for evaluation.
        before: the languages in which earlier stages were scored.
        is_required: whether the policy requires held-out text for the stages' data. If not, only `before` is needed.
    """
    remedy = "give the policy a data set in it for evaluation"
    problems: list[str] = []
    required_own = set(own) if is_required else set(own).intersection(before)
    for language in sorted(required_own.difference(held_out)):
        problems.append(f"no held-out text in {language!r}, which a stage trains on: {remedy}")
    for language in sorted(set(before).difference(own, held_out)):
        problems.append(f"no held-out text in {language!r}, in which earlier stages were scored: {remedy}")

    other_languages = set(held_out).difference(own)
    if is_required and not other_languages:
        problems.append(
            "no held-out text in another language, to tell what the build has kept of the Shared Base: "
            "give the policy a data set in one for evaluation"
        )
    return tuple(problems)


def refusal_reasons(
    evaluation: Evaluation, languages: Collection[str], canaries: int, limits: Limits
) -> tuple[str, ...]:
    """Return the reasons for refusing a stage, of which an accepted stage has none.

    Args:
        languages: the languages that must have a result.
        canaries: the number of canaries that must have a result.
    """
    scored = {score.language for score in evaluation.languages if math.isfinite(score.after)}
    reasons = [f"no result in {language!r}" for language in sorted(set(languages) - scored)]
    for score in evaluation.languages:
        if score.is_own:
            continue
        is_retained = score.after <= score.base * limits.retention_factor  # false for a NaN
        if not is_retained:
            reasons.append(
                f"{score.language}: {score.after:.3f} bits per byte, the Shared Base {score.base:.3f}; "
                f"at most {limits.retention_factor:g} times that is allowed (retention_factor)"
            )

    exposures = [score.exposure_bits for score in evaluation.canaries if math.isfinite(score.exposure_bits)]
    highest_exposure = max(exposures, default=0.0)
    if len(exposures) < canaries:
        reasons.append(f"{len(exposures)} of {canaries} canaries have a result")
    elif not highest_exposure <= limits.max_exposure_bits:
        reasons.append(
            f"a canary has an exposure of {highest_exposure:.1f} bits, at most {limits.max_exposure_bits:g} are "
            "allowed (max_exposure_bits): the stage memorises its data"
        )

    for number, task in enumerate(limits.tasks, 1):
        reasons += _task_failures(number, task, evaluation.tasks)
    return tuple(reasons)


def worst_retention(evaluation: Evaluation) -> float | None:
    """Return the highest ratio of the model's loss to the Shared Base's, among languages that no stage trains on."""
    return max((score.after / score.base for score in evaluation.languages if not score.is_own), default=None)


def _task_failures(number: int, task: TaskLimits, scores: Sequence[TaskScore]) -> list[str]:
    """Return a sentence for each limit that the task with this number breaks."""
    # The difference is finite only if both scores are.
    usable = [score for score in scores if score.number == number and math.isfinite(score.after - score.base)]
    if not usable:
        return [f"no result on the task {task.task}"]
    score = usable[0]
    result = f"{score.name}: {score.metric} is {score.after:.4g}"
    worsening = score.base - score.after if score.higher_is_better else score.after - score.base
    worsening = round(worsening, 9)  # 0.8 - 0.7 exceeds 0.1 in floating point

    failures: list[str] = []
    if task.at_least is not None and score.after < task.at_least:
        failures.append(f"{result}; at least {task.at_least:g} is needed (at_least)")
    if task.at_most is not None and score.after > task.at_most:
        failures.append(f"{result}; at most {task.at_most:g} is allowed (at_most)")
    if task.max_worsening is not None and worsening > task.max_worsening:
        failures.append(
            f"{result}, the Shared Base {score.base:.4g}; it may be worse by {task.max_worsening:g} (max_worsening)"
        )
    return failures
