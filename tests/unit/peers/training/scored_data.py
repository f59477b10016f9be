"""Makes exams and token sequences, and scores them as the built-in trainer does."""

import json
import random
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from peers.data.evaluation import ScoredData
from peers.data.gather import DataFile
from peers.data.masks import mask_prompts
from peers.documents.remarks import Remarks
from peers.models.reading import Reading
from peers.training.exams import load_exam
from peers.training.sequence_scoring import Passes, SequenceScorer
from peers.training.step import InnerStep
from swarm.diloco.evaluation import Measurement
from swarm.diloco.ranks import ALONE

PROMPT_TOKENS = 2
SEQUENCES = [
    mask_prompts(range(length, 2 * length), [position >= PROMPT_TOKENS for position in range(length)])
    for length in (3, 12, 5, 9, 5)
]
PLAIN_PASSES = Passes(sequence_length=64, micro_batch=lambda: 4, autocast=nullcontext, ranks=ALONE)
_WORDS = ("river", "stone", "holds", "looms", "weave", "süß", "a net")


def make_questions(count: int) -> list[dict[str, Any]]:
    """Return rows with two to four choices. Some questions end with white space."""
    rng = random.Random(0)
    return [
        {
            "question": " ".join(rng.choices(_WORDS, k=rng.randint(1, 9))) + rng.choice(["?", " ", ":\n"]),
            "choices": rng.sample(_WORDS, rng.randint(2, 4)),
            "answer": rng.randint(0, 1),
        }
        for _ in range(count)
    ]


def write_json_lines(path: Path, rows: list[Any]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def scored_data(*paths: Path) -> ScoredData:
    files = tuple(DataFile(path=bytes(path)) for path in paths)
    return ScoredData(name="law", dataset="law", language="de", files=files)


def run_exam(path: Path, model: Any, reading: Reading, context: int) -> Measurement:
    exam = load_exam(scored_data(path), reading, context, Remarks())
    nats_S = SequenceScorer(exam.subject, exam.sequences, PLAIN_PASSES, print).nats_of(model)
    assert nats_S is not None
    return exam.measure(nats_S)


def make_scorer(step: InnerStep, send: Callable[[Any], None] = print) -> SequenceScorer:
    """Return a scorer of `SEQUENCES` with the passes of a step."""
    return SequenceScorer("the exam law", SEQUENCES, Passes.of(step), send)
