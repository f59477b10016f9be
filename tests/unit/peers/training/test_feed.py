"""Prefetching tokens: they arrive in order and in the requested sizes, and the reader's errors are passed on."""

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

CPU = Device("cpu", "a small machine", 2**30, ("fp32",))


def counting(batch: int, last: int | None = None) -> Iterator[np.ndarray]:
    """Yields batches of numbered sequences, and fails after the last as if the text were truncated."""
    number = 0
    while last is None or number < last:
        yield np.arange(number, number + batch)[:, None].repeat(3, 1)
        number += batch
    raise DataError("the text was cut short")


def test_steps_of_any_size_get_every_sequence_once_and_in_order() -> None:
    sizes = np.random.default_rng(1).integers(1, 9, 200).tolist()
    with Feed(counting(4), CPU, taken=7) as feed:
        taken = [feed.take(size) for size in sizes]
    assert [len(each) for each in taken] == sizes
    assert torch.cat(taken)[:, 0].tolist() == list(range(sum(sizes)))
    assert feed.taken == 7 + sum(sizes)


def test_reader_error_is_raised_in_the_step_that_needs_the_batch() -> None:
    with Feed(counting(4, last=8), CPU) as feed:
        assert len(feed.take(4)) == 4
        for _ in range(2):
            with pytest.raises(DataError, match="cut short"):
                feed.take(8)


def test_no_thread_is_left() -> None:
    before = threading.active_count()
    with Feed(counting(4), CPU):
        assert threading.active_count() == before + 1
    assert threading.active_count() == before


def test_step_that_waits_for_text_reports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.training.feed._PATIENCE_S", 0.01)
    is_told = threading.Event()
    late = (batch for batch in counting(4) if is_told.wait())
    with Feed(late, CPU, on_starved=is_told.set) as feed:
        assert len(feed.take(4)) == 4
        assert is_told.is_set()


@pytest.mark.parametrize("kind", ["mps", "cuda"])
def test_a_mac_is_asked_for_no_pinned_memory(kind: str) -> None:
    with patch("torch.Event"), patch("torch.empty") as empty:
        _StagingBuffer(torch.device(kind), 8)
    with (
        patch("torch.Tensor.pin_memory", side_effect=RuntimeError) as pin,
        Feed(counting(4), replace(CPU, kind=kind)) as feed,
    ):
        feed.take(4)
    assert pin.called == empty.call_args.kwargs["pin_memory"] == (kind != "mps")
