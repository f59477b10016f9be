"""Runs a member's multiple-choice exams on the Shared Base.

The model's answer is the choice that it finds most likely after the question and a space. That is the metric `acc` of
`tapestry eval --tasks`, and questions are encoded as lm-evaluation-harness does it there. The harness itself is not
used, because it is optional, and knows neither the trainer's ranks nor its shortages of memory.

Shapes: S choices of all questions, C choices of one.
"""

import json
import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from peers.data.evaluation import ScoredData, read_exam
from peers.data.masks import mask_prompts
from peers.documents.remarks import Remark, Remarks
from peers.models.reading import Reading
from peers.training.sequence_scoring import Tokens, sample_digest
from swarm.charter.manifest import Charter
from swarm.charter.model import context_of
from swarm.diloco.evaluation import Measurement
from swarm.errors import DataError

_DEFAULT_CONTEXT = 1024
"""The context of a model whose config sets no limit."""
_CUT = Remark("questions are longer than the model's context, and lose their beginning")


@dataclass(frozen=True)
class Exam:
    """An exam in tokens."""

    data: ScoredData
    sequences: list[Tokens]
    """Each choice after its question. Only the choice's tokens are targets."""
    choice_counts: list[int]
    answers: list[int]

    @property
    def subject(self) -> str:
        """What messages call it."""
        return f"the exam {self.data.name}"

    def measure(self, nats_S: NDArray[np.float64]) -> Measurement:
        """Return 1 for each right answer and 0 for each wrong one, given the loss of each sequence."""
        by_question = np.split(nats_S, np.cumsum(self.choice_counts)[:-1])
        values = [
            math.nan if np.isnan(nats_C).any() else float(nats_C.argmin() == answer)
            for nats_C, answer in zip(by_question, self.answers, strict=True)
        ]
        return Measurement(
            name=self.data.name,
            values=values,
            kind="exam",
            language=self.data.language,
            dataset=self.data.dataset,
            higher_is_better=True,
            sample=sample_digest([*self.sequences, np.array(self.answers, np.uint32)]),
        )


def exam_context(charter: Charter) -> int:
    """Return the most tokens that the model reads for one choice, as in `tapestry eval`."""
    config = json.loads(charter.model.config_json)
    context = context_of(config) or _DEFAULT_CONTEXT
    if charter.model.checkpoint_digest:
        return context
    # A model that was trained from scratch has never seen a longer sequence than its run's.
    return min(context, charter.training.sequence_length)


def load_exam(data: ScoredData, reading: Reading, context: int, remarks: Remarks) -> Exam:
    """Read and encode an exam. Raises DataError if it is malformed, or if a choice is longer than the context."""
    (file,) = data.files
    questions = read_exam(file, remarks)
    count_remarks = remarks.counter(file.name)
    sequences: list[Tokens] = []
    for number, question in enumerate(questions, 1):
        # Spaces after the question count towards the choice, since tokenizers attach them to the next word.
        prompt_ids = _encode(question.prompt.rstrip(), reading)
        is_cut = False
        for choice in question.choices:
            choice_ids = _encode(f"{question.prompt} {choice}", reading)[len(prompt_ids) :]
            if not prompt_ids or not choice_ids:
                raise DataError(f"{file.name}: question {number} or one of its choices has no tokens: reword it")
            if len(choice_ids) > context:
                raise DataError(
                    f"{file.name}: a choice of question {number} has {len(choice_ids):,} tokens, and the model's "
                    f"context has {context:,}: shorten it"
                )
            ids = [*prompt_ids, *choice_ids][-(context + 1) :]
            prompt_length = len(ids) - len(choice_ids)
            is_cut = is_cut or prompt_length < len(prompt_ids)
            sequences.append(mask_prompts(ids, np.arange(len(ids)) >= prompt_length))
        count_remarks([_CUT] if is_cut else [])

    choice_counts = [len(question.choices) for question in questions]
    return Exam(data, sequences, choice_counts, [question.answer for question in questions])


def _encode(text: str, reading: Reading) -> list[int]:
    encoded = text.encode("utf-8", "replace")  # JSON can hold half of a surrogate pair
    if reading.tokenizer is None:
        return list(encoded)
    return reading.tokenizer.tokenizer.encode(encoded.decode(), add_special_tokens=True).ids
