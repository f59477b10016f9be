"""The gate after every stage: checks that each result exists and is within its limit. Pure.

A missing result blocks like a bad one. Missing held-out text is reported before a stage is trained.
"""

import math
from collections.abc import Collection, Sequence

from peers.tools.build.manifest import Evaluation, Limits, TaskLimits, TaskScore


def missing_held_out(own: Collection[str], held_out: Collection[str], before: Collection[str]) -> tuple[str, ...]:
    """Held-out text that is missing for scoring a build, as sentences.

    Args:
        own: languages that a stage trains on.
        held_out: languages with text for evaluation.
        before: languages in which earlier stages were scored.
    """
    give = "give the policy a data set in it for evaluation"
    found = [
        f"no held-out text in {language!r}, which a stage trains on: {give}"
        for language in sorted({*own} - {*held_out})
    ]
    found += [
        f"no held-out text in {language!r}, in which earlier stages were scored: {give}"
        for language in sorted({*before} - {*own, *held_out})
    ]
    if not {*held_out} - {*own}:
        found.append(
            "no held-out text in another language, to tell what the build has kept of the Shared Base: "
            "give the policy a data set in one for evaluation"
        )
    return tuple(found)


def refusal_reasons(
    evaluation: Evaluation, languages: Collection[str], canaries: int, limits: Limits
) -> tuple[str, ...]:
    """The reasons for refusing a stage; empty if it is accepted.

    Args:
        languages: languages that must have a result.
        canaries: number of canaries that must have one.
    """
    scored = {score.language for score in evaluation.languages if math.isfinite(score.after)}
    reasons = [f"no result in {language!r}" for language in sorted({*languages} - scored)]
    for score in evaluation.languages:
        if not (score.is_own or score.after <= score.base * limits.retention_factor):
            reasons.append(
                f"{score.language}: {score.after:.3f} bits per byte, the Shared Base {score.base:.3f}; "
                f"at most {limits.retention_factor:g} times that is allowed (retention_factor)"
            )
    exposures = [each.exposure_bits for each in evaluation.canaries if math.isfinite(each.exposure_bits)]
    if len(exposures) < canaries:
        reasons.append(f"{len(exposures)} of {canaries} canaries have a result")
    elif not (worst := max(exposures, default=0.0)) <= limits.max_exposure_bits:
        reasons.append(
            f"a canary has an exposure of {worst:.1f} bits, at most {limits.max_exposure_bits:g} are allowed "
            "(max_exposure_bits): the stage memorises what stands in its data"
        )
    for n, task in enumerate(limits.tasks, 1):
        reasons += _failed(n, task, evaluation.tasks)
    return tuple(reasons)


def worst_retention(evaluation: Evaluation) -> float | None:
    """How many times the Shared Base's bits per byte the model needs, in the other language that lost most."""
    return max((score.after / score.base for score in evaluation.languages if not score.is_own), default=None)


def _failed(n: int, task: TaskLimits, scores: Sequence[TaskScore]) -> list[str]:
    score = next((each for each in scores if each.n == n and math.isfinite(each.after - each.base)), None)
    if score is None:
        return [f"no result on the task {task.task}"]
    said = f"{score.name}: {score.metric} is {score.after:.4g}"
    # Rounded, since 0.8 - 0.7 exceeds 0.1 in floating point.
    worsening = round(score.base - score.after if score.higher_is_better else score.after - score.base, 9)
    found: list[str] = []
    if task.at_least is not None and score.after < task.at_least:
        found.append(f"{said}; at least {task.at_least:g} is needed (at_least)")
    if task.at_most is not None and score.after > task.at_most:
        found.append(f"{said}; at most {task.at_most:g} is allowed (at_most)")
    if task.max_worsening is not None and worsening > task.max_worsening:
        found.append(
            f"{said}, the Shared Base {score.base:.4g}; it may be worse by {task.max_worsening:g} (max_worsening)"
        )
    return found
