"""Runs the two jobs of an automatic build in the sandboxed worker: the build itself, and training alone.

*Canaries* are random secrets that are planted in the build's batches, to test for memorisation.
"""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from peers.machine.device import release_memory
from peers.models.lora.adapter_folder import save_adapter
from peers.models.pretrained import load_config
from peers.models.reading import encoder, read_as
from peers.privacy.extraction import Canary, Score, causal_score, measure
from peers.provenance.mark import mark_weights
from peers.tools.build.auto.learner import Learner
from peers.tools.build.auto.loop import Finished, Start, TrainingLoop
from peers.tools.build.auto.output import write_stage
from peers.tools.build.auto.report import CHANGED_TEXT, MODEL_TITLES, ModelName, Report, TextScores
from peers.tools.build.auto.schedule import Schedule, alone_schedule, build_schedule, limit_steps
from peers.tools.build.auto.text import BuildText, Tokens
from peers.tools.build.auto.vectors import open_vector
from peers.tools.build.auto.warm_start import load_optimizer_state, repeat_recent_steps
from peers.tools.build.jobs import (
    ADAPTER_FOLDER,
    AutoBuild,
    AutoJob,
    Done,
    FromWorker,
    PhaseStarted,
    Stopped,
    TaskProgress,
    TrainAlone,
)
from peers.tools.build.scores import CanaryScore, Evaluation, HeldOutScore, LanguageScore
from swarm.errors import DataError
from swarm.node.lifecycle.heap import return_freed

_FIRST_ALTERNATIVES = (31, 255)
_CANARIES_AT_ONCE = 4
"""More would have logits that outgrow the memory of a training step."""


class _Session:
    """The text and the model of one job."""

    def __init__(self, job: AutoJob, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]) -> None:
        self._job = job
        self._send = send
        self._is_asked_to_stop = is_asked_to_stop
        charter = job.charter
        config = load_config(job.base_folder)
        self.reading = read_as(charter.model, config, job.files, bos=charter.training.bos)
        self.text = BuildText(job, self.reading, self.tell)
        self.learner = Learner(job, self.reading, self.text.packed.boundary, self.tell)
        self.start = Path(job.start) if job.start else None
        if charter.model.is_adapter:
            self.start = Path(job.out, "new-adapter.safetensors")
            self.learner.save(self.start)

    def tell(self, text: str) -> None:
        self._send(TaskProgress(text=text))

    def train(
        self, schedule: Schedule, start: Start, batches_after: Callable[[int], Iterator[Tokens]]
    ) -> Finished | Stopped:
        settings = self._job.settings
        self.tell(
            f"plan: up to {schedule.steps:,} steps of {settings.batch_size} x {settings.sequence_length:,} tokens, "
            f"at a learning rate of up to {schedule.peak_rate:.2g}"
        )
        loop = TrainingLoop(
            learner=self.learner,
            schedule=schedule,
            validation=self.text.validation,
            # A changed policy can give other tokens for the same files, and then no checkpoint applies.
            folder=Path(self._job.out, f"checkpoints-{self.text.digest}"),
            send=self._send,
            is_asked_to_stop=self._is_asked_to_stop,
        )
        return loop.run(start, batches_after)

    def with_scores(self, texts: Sequence[TextScores], model: ModelName, weights: Path) -> tuple[TextScores, ...]:
        """Load a model, and add its scores on each text that is still the same."""
        self.tell(f"scoring: {MODEL_TITLES[model]}")
        self.learner.load(weights)
        return tuple(self._with_score(scores, model) for scores in texts)

    def _with_score(self, scores: TextScores, model: ModelName) -> TextScores:
        sample = self.text.tests.get(scores.language)
        if sample is None or sample.digest != scores.digest:
            return scores
        bits = self.learner.score(sample)
        if not math.isfinite(sum(bits)):
            self.tell(f"{MODEL_TITLES[model]}: a loss is not finite, so the table leaves it out")
            return scores
        return replace(scores, bits=scores.bits | {model: bits})


def run_build(
    job: AutoBuild, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> Done | Stopped:
    """Continue the Shared Base, score it beside its ancestors, and write the stage. Raises TapestryError."""
    session = _Session(job, send, is_asked_to_stop)
    text = session.text
    for note in text.notes:
        session.tell(note)
    steps = limit_steps(job.settings, text.sequences, has_validation=text.validation is not None)
    is_warm = load_optimizer_state(job, session.learner)
    if is_warm:
        session.tell("continuing with the state of your peer's optimizer")
    else:
        session.tell("starting with a new optimizer, since your peer has saved no state for this round and these files")
    base = Path(job.base)
    moved = Path(job.out, "moved-base.safetensors")
    # Without validation, nothing would notice if the repeats did harm.
    repeats = 0 if text.validation is None else repeat_recent_steps(job, session.learner, steps, moved)
    if repeats:
        session.tell(f"giving your text more weight: the mean of your peer's recent steps is repeated {repeats} times")

    schedule = build_schedule(steps, job.settings.learning_rate, is_warm=is_warm, repeats=repeats)
    start = Start(baseline=base, weights=moved if repeats else base)
    outcome = session.train(schedule, start, partial(_batches_with_canaries, job, text, schedule))
    if isinstance(outcome, Stopped):
        return outcome

    send(PhaseStarted(what="scoring"))
    texts = tuple(
        TextScores(language=language, digest=sample.digest, sizes_bytes=sample.sizes_bytes)
        for language, sample in text.tests.items()
    )
    if session.start is not None:
        texts = session.with_scores(texts, "start", session.start)
    texts = session.with_scores(texts, "base", base)
    texts = session.with_scores(texts, "build", outcome.best)
    canaries = _score_canaries(job, session)

    session.tell("writing the model")
    del session  # writing needs the model's memory
    release_memory()
    return_freed(job.charter.model.all_parameters)
    write_stage(job, outcome.best)
    report = Report(
        settings=job.settings,
        text_digest=text.digest,
        run_steps=job.peer.run_steps,
        is_warm=is_warm,
        repeated_steps=repeats,
        build=outcome.course,
        texts=texts,
        notes=tuple(text.notes),
    )
    return Done(evaluation=_evaluation(job, texts, canaries, text.held_out_digest), report=report)


def run_alone(
    job: TrainAlone, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> Done | Stopped:
    """Train the starting model for all of the member's steps, and add it to the report. Raises TapestryError."""
    session = _Session(job, send, is_asked_to_stop)
    report = job.report
    if session.text.digest != report.text_digest:
        raise DataError(CHANGED_TEXT)
    assert session.start is not None, "the parent has checked that"
    schedule = alone_schedule(job.charter.training, report.run_steps, report.build, session.text.sequences)
    outcome = session.train(schedule, Start(session.start, session.start), session.text.batches)
    if isinstance(outcome, Stopped):
        return outcome

    send(PhaseStarted(what="scoring"))
    texts = session.with_scores(report.texts, "alone", outcome.best)
    if job.charter.model.is_adapter:
        folder = Path(job.out, ADAPTER_FOLDER)
        save_adapter(job.charter.model, open_vector(outcome.best), job.files_folder, folder)
        mark_weights(folder)
    report = replace(
        report, alone=outcome.course, texts=texts, notes=(*report.notes, *_notes_on_fairness(job, session.text))
    )
    return Done(evaluation=Evaluation(languages=(), canaries=()), report=report)


def _notes_on_fairness(job: TrainAlone, text: BuildText) -> Iterator[str]:
    if not job.report.run_steps:
        yield "the run's records show no step of this peer, so training alone has only the build's steps"
    if job.peer.has_other_peers:
        yield "training alone has the steps of all of your peers, but only this one's text"
    if text.validation is None:
        yield "without held-out text, training alone keeps its last step, and may have overfitted"


def _batches_with_canaries(job: AutoBuild, text: BuildText, schedule: Schedule, steps_made: int) -> Iterator[Tokens]:
    """Yield the remaining batches. The canaries come at the peak rate, and before any step that can be kept."""
    by_step = dict(enumerate(job.scoring.canaries, schedule.warmup_steps + 1))
    for step, tokens_BL in enumerate(text.batches(job.peer.run_steps + steps_made), steps_made + 1):
        yield text.with_canary(tokens_BL, by_step[step].text) if step in by_step else tokens_BL


def _score_canaries(job: AutoBuild, session: _Session) -> tuple[CanaryScore, ...]:
    session.tell("testing for memorisation")
    encode = encoder(session.reading)
    score_at_once = causal_score(session.learner.model, lambda text: encode(text.encode()))

    def score(texts: Sequence[str]) -> list[float]:
        starts = range(0, len(texts), _CANARIES_AT_ONCE)
        return [nats for first in starts for nats in score_at_once(texts[first : first + _CANARIES_AT_ONCE])]

    with session.learner.step.accumulator.autocast():
        return tuple(rank_canary(score, canary, job.scoring.alternatives) for canary in job.scoring.canaries)


def rank_canary(score: Score, canary: Canary, alternatives: int) -> CanaryScore:
    """Rank a canary among ever more alternatives, until one of them is likelier or all have been tried.

    The default limit refuses only a canary that beats all alternatives. Each sample begins with the one before it, so
    stopping early gives the same verdict, and saves more computing than a short build's training takes.
    """
    for count in (*_FIRST_ALTERNATIVES, alternatives):
        (exposure,) = measure(score, [canary], count, random.Random(0))
        if exposure.rank > 1 or count == alternatives:
            return CanaryScore(rank=exposure.rank, alternatives=count, exposure_bits=exposure.bits)
    raise AssertionError("the last count returns")


def _evaluation(
    job: AutoBuild, texts: Sequence[TextScores], canaries: tuple[CanaryScore, ...], held_out_digest: str
) -> Evaluation:
    """Return the scores in the form that the quality check judges and the manifest stores."""
    languages: list[LanguageScore] = []
    held_out = None
    for scores in texts:
        if "base" not in scores.bits or "build" not in scores.bits:
            continue
        base = scores.loss("base")
        after = scores.loss("build")
        size = sum(scores.sizes_bytes)
        language = scores.language
        if language is None:
            held_out = HeldOutScore(digest=held_out_digest, base=base, before=base, after=after, scored_bytes=size)
        else:
            is_own = language in job.scoring.own
            languages.append(
                LanguageScore(language=language, is_own=is_own, base=base, before=base, after=after, scored_bytes=size)
            )
    return Evaluation(languages=tuple(languages), canaries=canaries, held_out=held_out)
