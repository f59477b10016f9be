"""Trains by a schedule, keeps the step with the lowest validation loss, and resumes from its last checkpoint.

A checkpoint (`peers.tools.build.checkpoints`) has the latest and the best weights, the optimizer's state and the course
so far. Batches and rates depend only on the step, so an interruption does not change the result.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from peers.tools.build import checkpoints
from peers.tools.build.auto.learner import Learner
from peers.tools.build.auto.report import Course
from peers.tools.build.auto.schedule import Schedule, with_check
from peers.tools.build.auto.text import Sample, Tokens
from peers.tools.build.jobs import FromWorker, PhaseStarted, Step, Stopped, TaskProgress
from peers.training.state.inner_state import InnerState
from swarm.clock import process_s
from swarm.platform.files import remove_tree

_LATEST_NAME = "latest.safetensors"
_BEST_NAME = "best.safetensors"
_COURSE_NAME = "course.json"
_CHECKPOINT_INTERVAL_S = 600.0


@dataclass(frozen=True)
class Start:
    """The files with the weights from which a training begins."""

    baseline: Path
    """The weights of step 0, which are kept if no step beats them."""
    weights: Path
    """The weights from which the first step is made."""


@dataclass(frozen=True)
class Finished:
    """A training that has ended, with the file of its best weights."""

    course: Course
    best: Path


@dataclass(kw_only=True)
class TrainingLoop:
    """One training, whose checkpoints are in `folder`."""

    learner: Learner
    schedule: Schedule
    validation: Sample | None
    folder: Path
    send: Callable[[FromWorker], None]
    is_asked_to_stop: Callable[[], bool]

    def run(self, start: Start, batches_after: Callable[[int], Iterator[Tokens]]) -> Finished | Stopped:
        """Train to the end, or until the parent process asks to stop."""
        resume = checkpoints.find_resume_point(self.folder)
        checkpoints.start_index(self.folder, resume)
        if resume.checkpoint is None:
            self.learner.load(start.baseline)
            course = self._check(Course(planned_steps=self.schedule.steps))
            checkpoint = self._save(course, None)
        else:
            checkpoint = resume.checkpoint
            self.learner.load(checkpoint / _LATEST_NAME)
            self._open_optimizer_state(checkpoint)
            course = msgspec.json.decode((checkpoint / _COURSE_NAME).read_bytes(), type=Course)
        self.send(PhaseStarted(what="training", resumed_step=resume.step, is_damaged=resume.is_damaged))
        if not course.steps and start.weights != start.baseline:
            self.learner.load(start.weights)

        batches = batches_after(course.steps)
        saved_s = process_s()
        while not self.schedule.is_over(course):
            step = course.steps + 1
            beta1 = self.schedule.beta1_at(step, self.learner.step.training.recipe.beta1)
            loss = self.learner.train(next(batches), self.schedule.rate_at(step), beta1)
            self.send(Step(step=step, steps=self.schedule.steps, loss=loss if math.isfinite(loss) else None))
            course = replace(course, steps=step)

            is_check_due = step % self.schedule.check_steps == 0 or step == self.schedule.steps
            if is_check_due:
                course = self._check(course)
            must_stop = self.is_asked_to_stop()
            if is_check_due or must_stop or process_s() - saved_s >= _CHECKPOINT_INTERVAL_S:
                checkpoint = self._save(course, checkpoint)
                saved_s = process_s()
            if must_stop:
                return Stopped(step=step)
        return Finished(course, checkpoint / _BEST_NAME)

    def _check(self, course: Course) -> Course:
        if self.validation is None:
            return replace(course, best_step=course.steps)
        loss = sum(self.learner.score(self.validation)) / sum(self.validation.sizes_bytes)
        self.send(TaskProgress(text=f"held-out loss after step {course.steps}: {loss:.3f} bits per byte"))
        return with_check(course, loss)

    def _save(self, course: Course, previous: Path | None) -> Path:
        """Write a checkpoint in place of the previous one, and return its folder."""
        checkpoint = self.folder / f"checkpoint-{course.steps}"
        checkpoint.mkdir()
        self.learner.save(checkpoint / _LATEST_NAME)
        if previous is None or course.best_step == course.steps:
            (checkpoint / _BEST_NAME).hardlink_to(checkpoint / _LATEST_NAME)
        else:
            (checkpoint / _BEST_NAME).hardlink_to(previous / _BEST_NAME)
        warning = self._open_optimizer_state(checkpoint).save_if_due(0, course.steps)
        if warning:
            self.send(TaskProgress(text=warning))
        (checkpoint / _COURSE_NAME).write_bytes(msgspec.json.encode(course))
        checkpoints.register(checkpoint)
        if previous is not None:
            remove_tree(previous)
        return checkpoint

    def _open_optimizer_state(self, checkpoint: Path) -> InnerState:
        """Load the optimizer's state if the checkpoint has one, and return the object that saves it there."""
        return InnerState(checkpoint, self.learner.model, self.learner.step.inner, digest=self.folder.name)
