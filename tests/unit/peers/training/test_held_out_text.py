"""Tests which held-out sequences the built-in trainer scores, and which examples it pairs."""

from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from numpy.typing import NDArray

from peers.data.masks import mask_prompts, sequence_of
from peers.machine.accelerator import MemoryMode
from peers.models.model import build
from peers.training.held_out import HeldOutText
from peers.training.step import InnerStep, StepOptions
from swarm.diloco.evaluation import Measurement
from tests.unit.peers.training.small_trainer import CPU, PLAIN_TRAINING, SMALL_MODEL_CONFIG

LENGTH = 24
PROMPT_TOKENS = 3


def make_step(inner_steps: int = 10, memory_mode: MemoryMode = "float32") -> InnerStep:
    training = replace(PLAIN_TRAINING, inner_steps=inner_steps, batch_size=1, sequence_length=LENGTH)
    return InnerStep(build(SMALL_MODEL_CONFIG), training, CPU, StepOptions(boundary=0, memory_mode=memory_mode))


def make_conversations(lengths: list[int]) -> list[NDArray[np.int64]]:
    generator = np.random.default_rng(0)
    return [generator.integers(1, 50, length) for length in lengths]


def pack(conversations: list[NDArray[np.int64]], per_sequence: int) -> NDArray[np.int64]:
    masked = [mask_prompts(ids_T, np.arange(len(ids_T)) >= PROMPT_TOKENS) for ids_T in conversations]
    groups = [masked[first : first + per_sequence] for first in range(0, len(masked), per_sequence)]
    return np.stack([sequence_of(group, LENGTH) for group in groups])


def measure(tokens_HL: NDArray[np.int64], step: InnerStep) -> Measurement:
    measurement = HeldOutText(tokens_HL, step).measure(step.model, name="text", dataset="", language="")
    assert measurement is not None
    return measurement


@torch.no_grad()
def answer_loss(model: Any, ids_T: NDArray[np.int64]) -> float:
    logits_TV = model(input_ids=torch.from_numpy(ids_T)[None]).logits[0, PROMPT_TOKENS - 1 : -1]
    return float(torch.nn.functional.cross_entropy(logits_TV, torch.from_numpy(ids_T[PROMPT_TOKENS:])))


@pytest.mark.parametrize("memory_mode", ["float32", "lean"])  # the latter computes logits in pieces
def test_each_packed_conversation_gets_the_loss_that_it_has_alone(memory_mode: MemoryMode) -> None:
    step = make_step(memory_mode=memory_mode)
    conversations = make_conversations([9, 8, 8, 5, 7, 6])

    measurement = measure(pack(conversations, per_sequence=3), step)

    assert measurement.values == pytest.approx([answer_loss(step.model, ids_T) for ids_T in conversations], rel=1e-5)
    assert measurement.weights == [6, 5, 5, 2, 4, 3]


@pytest.mark.parametrize(("per_sequence", "examples"), [(1, 4), (2, 4), (3, 6), (4, 8)])
def test_short_rounds_score_only_the_sequences_that_an_interval_needs(per_sequence: int, examples: int) -> None:
    tokens_HL = pack(make_conversations([6] * 48), per_sequence)

    assert len(measure(tokens_HL, make_step()).values) == examples


@pytest.mark.parametrize(("inner_steps", "held_out", "examples"), [(10, 20, 4), (200, 20, 6), (10, 3, 3)])
def test_each_sequence_of_plain_text_is_one_example(inner_steps: int, held_out: int, examples: int) -> None:
    tokens_HL = np.random.default_rng(0).integers(0, 50, (held_out, LENGTH + 1))

    assert measure(tokens_HL, make_step(inner_steps)).weights == [LENGTH] * examples


def test_text_without_targets_is_not_scored() -> None:
    step = make_step()
    tokens_HL = pack(make_conversations([PROMPT_TOKENS] * 8), per_sequence=2)

    assert HeldOutText(tokens_HL, step).nats_of(step.model) is None
