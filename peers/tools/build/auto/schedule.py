"""Plans the steps and learning rates of an automatic build and of training alone, and decides when to stop."""

import math
from dataclasses import dataclass

from msgspec.structs import replace

from peers.tools.build.auto.report import Check, Course
from peers.tools.build.settings import Settings
from swarm.charter.manifest import DECAY_SHARE, WARM_UP_SHARE, Charter, Training

_MIN_STEPS = 40
_MAX_STEPS = 2000
_MAX_EPOCHS = 3
_FEWEST_STEPS = 2
"""Even with one sequence a step, this leaves room for both canaries."""
_CHECKS = 10
_MIN_CHECK_STEPS = 10
_PATIENCE = 3
_ALL_WEIGHTS_RATE_SHARE = 0.25
"""At the run's peak rate, training all weights on one member's text would soon undo what the others have taught."""
_REPEATS_PER_STEP = 1.5
_MAX_REPEATS = 60
"""Going further has not been measured, and a long run's build has enough steps of its own."""
_CORRECTING_BETA1 = 0.7
_CORRECTING_STEPS = 40


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """A learning rate that rises, stays and falls in straight lines, with a validation every `check_steps`."""

    steps: int
    peak_rate: float
    warmup_steps: int
    decay_steps: int
    check_steps: int
    patience: float
    """The number of checks without a new best loss after which a rising loss ends the training."""
    follows_repeats: bool = False
    """Whether the training starts from weights to which the peer's mean step has been added (`count_repeats`)."""

    def rate_at(self, step: int) -> float:
        """Return the learning rate of a step, counted from 1."""
        warm_up = step / max(1, self.warmup_steps)
        decay = (self.steps - step + 1) / self.decay_steps
        return self.peak_rate * min(1.0, warm_up, decay)

    def beta1_at(self, step: int, usual: float) -> float:
        """Return Adam's momentum for a step. Less of it corrects the overshoot of the repeats sooner."""
        is_correcting = self.follows_repeats and step <= _CORRECTING_STEPS
        return min(usual, _CORRECTING_BETA1) if is_correcting else usual

    def is_over(self, course: Course) -> bool:
        """Return whether all steps are made, or further ones are unlikely to help."""
        if course.steps >= self.steps:
            return True
        losses = [_loss_of(check) for check in course.checks if check.step > course.best_step]
        if math.inf in losses:
            return True
        # The warm-up often raises the loss at first. As long as it falls again, the decay may still reach a new best.
        return len(losses) >= self.patience and losses[-1] >= losses[-2]


def with_check(course: Course, loss: float) -> Course:
    """Return the course with the validation loss of its latest step."""
    check = Check(step=course.steps, loss=loss if math.isfinite(loss) else None)
    checks = (*course.checks, check)
    return replace(course, checks=checks, best_step=min(checks, key=_loss_of).step)


def _loss_of(check: Check) -> float:
    return math.inf if check.loss is None else check.loss


def plan_settings(charter: Charter, run_steps: int, steps: int | None, learning_rate: float | None) -> Settings:
    """Return the run's own settings, for half as many steps as the member has contributed, unless it names others."""
    training = charter.training
    rate_share = 1.0 if charter.model.is_adapter else _ALL_WEIGHTS_RATE_SHARE
    return Settings(
        steps=steps or min(_MAX_STEPS, max(_MIN_STEPS, run_steps // 2)),
        batch_size=training.batch_size,
        sequence_length=training.sequence_length,
        learning_rate=learning_rate or rate_share * training.inner_lr,
        weight_decay=training.inner_weight_decay,
        lora_rank=charter.model.adapter.rank,
        lora_alpha=charter.model.adapter.alpha,
    )


def limit_steps(settings: Settings, sequences: int, *, has_validation: bool) -> int:
    """Return the steps that a text of so many sequences allows. Without validation, overfitting would go unnoticed."""
    epochs = _MAX_EPOCHS if has_validation else 1
    return max(_FEWEST_STEPS, min(settings.steps, epochs * sequences // settings.batch_size))


def count_repeats(recent_steps: float, build_steps: int, rate_share: float) -> int:
    """Return how often a build repeats the mean of the peer's recent steps before it trains.

    Repeating overshoots wherever the loss is sharply curved, and the build's own steps have to correct that. So it goes
    no further than they can correct at `rate_share` times the run's learning rate.
    """
    correctable = _REPEATS_PER_STEP * build_steps * min(1.0, rate_share)
    return int(min(recent_steps, _MAX_REPEATS, correctable))


def build_schedule(steps: int, peak_rate: float, *, is_warm: bool = False, repeats: int = 0) -> Schedule:
    """Return the schedule of a build, whose rate falls at once if its optimizer is warm, or else after a warm-up."""
    check_steps = max(_MIN_CHECK_STEPS, math.ceil(steps / _CHECKS))
    # The canaries follow the warm-up, and must precede the first step that may be kept.
    warmup_steps = 0 if is_warm else min(int(WARM_UP_SHARE * steps), check_steps // 2)
    return Schedule(
        steps=steps,
        peak_rate=peak_rate,
        warmup_steps=warmup_steps,
        decay_steps=steps - warmup_steps,
        check_steps=check_steps,
        patience=_PATIENCE,
        follows_repeats=repeats > 0,
    )


def alone_schedule(training: Training, run_steps: int, build: Course, sequences: int) -> Schedule:
    """Return the run's schedule for all of a member's steps, with a decay at least as long as its build."""
    steps = run_steps + build.steps
    checks = max(1, len(build.checks) - 1)
    # Overfitting sets in once the text repeats, so a check in every epoch finds the best step.
    epoch_steps = max(_MIN_CHECK_STEPS, sequences // training.batch_size)
    return Schedule(
        steps=steps,
        peak_rate=training.inner_lr,
        warmup_steps=min(training.recipe.warmup_steps, int(WARM_UP_SHARE * steps)),
        decay_steps=max(build.steps, int(DECAY_SHARE * steps)),
        check_steps=min(math.ceil(steps / checks), epoch_steps),
        patience=math.inf,
    )
