"""The `Feed` prefetches batches of tokens on a thread, and hands out any number of sequences for each step."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
import torch

from peers.machine.accelerator import Device
from peers.training.feed import Feed
from swarm.errors import DataError
from swarm.vector.staging import _StagingBuffer

CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))
BATCH_SIZE = 4


def numbered_batches(fail_after_sequences: int | None = None) -> Iterator[np.ndarray]:
    """Yield batches of sequences that each repeat their own number three times: 0 0 0, 1 1 1, and so on."""
    first = 0
    while fail_after_sequences is None or first < fail_after_sequences:
        yield np.arange(first, first + BATCH_SIZE)[:, None].repeat(3, axis=1)
        first += BATCH_SIZE
    raise DataError("the text was cut short")


def test_steps_of_any_size_get_every_sequence_once_and_in_order() -> None:
    step_sizes = np.random.default_rng(1).integers(1, 9, size=200).tolist()
    taken_before_restart = 7

    with Feed(numbered_batches(), CPU, taken=taken_before_restart) as feed:
        batches = [feed.take(size) for size in step_sizes]

    assert [len(batch) for batch in batches] == step_sizes
    assert torch.cat(batches)[:, 0].tolist() == list(range(sum(step_sizes)))
    assert feed.taken == taken_before_restart + sum(step_sizes)


def test_reader_error_is_raised_in_the_step_that_needs_the_batch() -> None:
    with Feed(numbered_batches(fail_after_sequences=8), CPU) as feed:
        assert len(feed.take(4)) == 4

        # Asking again raises the error again, instead of waiting for ever.
        for _ in range(2):
            with pytest.raises(DataError, match="cut short"):
                feed.take(8)


def test_no_thread_is_left() -> None:
    threads_before = threading.active_count()

    with Feed(numbered_batches(), CPU):
        assert threading.active_count() == threads_before + 1

    assert threading.active_count() == threads_before


def test_step_that_waits_for_text_reports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.training.feed._PATIENCE_S", 0.01)
    was_reported = threading.Event()

    def batches_after_report() -> Iterator[np.ndarray]:
        was_reported.wait()
        yield from numbered_batches()

    with Feed(batches_after_report(), CPU, on_starved=was_reported.set) as feed:
        assert len(feed.take(4)) == 4
        assert was_reported.is_set()


PINNING_BY_DEVICE = pytest.mark.parametrize(("kind", "pins_memory"), [("mps", False), ("cuda", True)])


@PINNING_BY_DEVICE
def test_feed_asks_a_mac_for_no_pinned_memory(kind: str, pins_memory: bool) -> None:
    with (
        patch("torch.Tensor.pin_memory", side_effect=RuntimeError) as pin_memory,
        Feed(numbered_batches(), replace(CPU, kind=kind)) as feed,
    ):
        feed.take(4)

    assert pin_memory.called == pins_memory


@PINNING_BY_DEVICE
def test_buffer_for_copying_weights_asks_a_mac_for_no_pinned_memory(kind: str, pins_memory: bool) -> None:
    with patch("torch.Event"), patch("torch.empty") as allocate:
        _StagingBuffer(torch.device(kind), 8)

    assert allocate.call_args.kwargs["pin_memory"] == pins_memory
