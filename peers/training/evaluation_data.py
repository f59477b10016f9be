"""Makes the built-in trainer score a member's evaluation data sets and exams, with or without differential privacy.

Data that cannot be scored never ends the training. The node learns only which score is missing, and the cause goes to
the data's owner as a remark, because it may name a private file.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from peers.data.evaluation import ScoredData
from peers.data.handover import leave_remarks
from peers.documents.remarks import Remarks
from peers.training.context import TrainerContext
from peers.training.evaluation_sets import EvaluationSample, SampleReader
from peers.training.exams import Exam, exam_context, load_exam
from peers.training.sequence_scoring import Passes, SequenceScorer, sample_digest
from swarm.diloco.evaluation import Evaluation, Measurement
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import TapestryError
from swarm.node.training.messages import Busy

_Scorable = EvaluationSample | Exam


class EvaluationData:
    """A member's evaluation data in tokens. All ranks make the same calls."""

    def __init__(self, context: TrainerContext) -> None:
        """Read the data. Do that before joining the run, so that no round waits for it."""
        self._context = context
        self._problems: list[str] = []
        plan = context.data.evaluation
        if plan.sets or plan.exams:
            context.end.send(Busy("the trainer reads your data for evaluation"))

        remarks = Remarks()
        charter = context.charter
        reader = SampleReader(plan.folder, context.scratch, context.reading, charter.training.sequence_length, remarks)
        self._samples = self._load_all("data set", plan.sets, reader.read)
        self._exams = self._load_all(
            "exam", plan.exams, lambda data: load_exam(data, context.reading, exam_context(charter), remarks)
        )
        if context.ranks.is_first:
            reader.save()
            leave_remarks(context.scratch, [*remarks.lines, *self._problems])

    def add_to(self, optimizer: SwarmOptimizer, passes: Passes) -> None:
        """Score the current Shared Base, and let the optimizer score later ones."""
        if self._samples:
            optimizer.add_evaluation(self._make_evaluation(self._samples, passes))
        if self._exams:
            every = self._context.data.evaluation.exam_every
            optimizer.add_evaluation(self._make_evaluation(self._exams, passes), every=every)

    def _load_all(
        self, noun: str, planned: Sequence[ScoredData], load: Callable[[ScoredData], _Scorable]
    ) -> list[_Scorable]:
        """Return the data that every rank has read alike, and note why the rest gets no score."""
        usable: list[_Scorable] = []
        for data in planned:
            loaded = None
            cause = "its files changed while they were read"
            try:
                loaded = load(data)
            except TapestryError as error:
                cause = str(error)

            # Ranks with different sequences would make different passes, and wait for each other forever.
            digest = "" if loaded is None else sample_digest(loaded.sequences)
            digests = set(self._context.ranks.gather(digest.encode()))
            if loaded is not None and len(digests) == 1:
                usable.append(loaded)
            else:
                self._context.warn(f"the {noun} {data.name} gets no score until you correct it and restart the peer")
                self._problems.append(f"the {noun} {data.name}: {cause}")
        return usable

    def _make_evaluation(self, items: Sequence[_Scorable], passes: Passes) -> Evaluation:
        scorers = [SequenceScorer(item.subject, item.sequences, passes, self._context.end.send) for item in items]

        def evaluate(model: Any) -> Iterator[Measurement]:
            for item, scorer in zip(items, scorers, strict=True):
                nats_S = scorer.nats_of(model)
                if nats_S is not None:
                    yield item.measure(nats_S)

        return evaluate
