"""Scoring a model that reads bytes, in bits per byte, checked with stand-in models whose score is known.

The text is cut into *windows*, in each of which the model predicts every byte but the first.
"""

import math
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn

from peers.models.scoring import bits_per_byte


class UniformModel(nn.Module):
    """Gives every byte the probability 1/256."""

    def forward(self, input_ids: Tensor) -> SimpleNamespace:
        assert not self.training
        assert not torch.is_grad_enabled()
        return SimpleNamespace(logits=torch.zeros(*input_ids.shape, 256))


class CountingModel(nn.Module):
    """Is certain that every byte is the previous one plus one."""

    def forward(self, input_ids: Tensor) -> SimpleNamespace:
        next_bytes = (input_ids + 1) % 256
        logits = torch.full((*input_ids.shape, 256), -1e4)
        return SimpleNamespace(logits=logits.scatter(2, next_bytes.unsqueeze(2), 0.0))


class OnesModel(nn.Module):
    """Gives the byte 1 the probability 1/2, and each other byte 1/510. It remembers the windows that it has seen."""

    def __init__(self) -> None:
        super().__init__()
        self.windows: list[list[int]] = []

    def forward(self, input_ids: Tensor) -> SimpleNamespace:
        self.windows.extend(input_ids.tolist())
        logits = torch.zeros(*input_ids.shape, 256)
        logits[..., 1] = math.log(255)
        return SimpleNamespace(logits=logits)


class SmallMemoryModel(UniformModel):
    """Runs out of memory with more than three windows. It remembers how many each call had."""

    def __init__(self) -> None:
        super().__init__()
        self.batch_sizes: list[int] = []

    def forward(self, input_ids: Tensor) -> SimpleNamespace:
        self.batch_sizes.append(len(input_ids))
        if len(input_ids) > 3:
            raise torch.OutOfMemoryError("out of memory")
        return super().forward(input_ids)


@pytest.mark.parametrize(("text_bytes", "window"), [(1000, 16), (16, 16), (2, 64), (1001, 10), (17, 16)])
def test_uniform_model_scores_eight_bits_per_byte(text_bytes: int, window: int) -> None:
    score = bits_per_byte(UniformModel(), bytes(text_bytes), window, limit_bytes=text_bytes)

    assert score == pytest.approx(8.0, abs=1e-6)


def test_perfect_model_scores_zero_bits_per_byte() -> None:
    text = bytes(position % 256 for position in range(5000))

    assert bits_per_byte(CountingModel(), text, window=100, limit_bytes=len(text)) == 0.0


def test_first_bytes_of_windows_are_context_and_the_rest_is_averaged() -> None:
    model = OnesModel()

    score = bits_per_byte(model, bytes([0, 1, 1, 0, 1, 0, 1, 0, 9, 9]), window=3, limit_bytes=8)

    assert model.windows == [[0, 1, 1], [0, 1, 0], [1, 0]]
    # After the windows' first bytes come three ones and two zeros.
    assert score == pytest.approx((3 * math.log2(2) + 2 * math.log2(510)) / 5)


@pytest.mark.parametrize("is_training", [True, False])
def test_training_mode_is_restored_after_scoring(is_training: bool) -> None:
    model = UniformModel().train(is_training)

    bits_per_byte(model, bytes(8), window=4, limit_bytes=8)

    assert model.training == is_training


@pytest.mark.parametrize(
    ("text", "window", "limit_bytes"),
    [(b"", 8, 8), (b"a", 8, 8), (b"abc", 1, 8), (b"abc", 8, 1)],
    ids=["no text", "one byte", "window of one", "limit of one"],
)
def test_nothing_to_predict_is_refused(text: bytes, window: int, limit_bytes: int) -> None:
    with pytest.raises(ValueError, match="at least 2"):
        bits_per_byte(UniformModel(), text, window, limit_bytes)


def test_windows_that_do_not_fit_into_memory_together_are_scored_a_few_at_a_time() -> None:
    model = SmallMemoryModel()

    score = bits_per_byte(model, bytes(100), window=10, limit_bytes=100)

    assert score == pytest.approx(8.0, abs=1e-6)
    # The ten windows are halved, and each half is split again.
    assert model.batch_sizes == [10, 5, 3, 2, 5, 3, 2]
