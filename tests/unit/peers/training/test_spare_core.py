"""Tests when a trainer borrows a core for its allocations, and that it always gives that core back."""

from collections.abc import Iterator

import pytest
import torch

from peers.machine.trainer_memory import TrainerSetup
from peers.training import spare_core


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.mark.parametrize(
    ("is_shared", "cores", "expected_threads"),
    [
        pytest.param(True, 8, 2, id="shared"),
        pytest.param(True, 1, 1, id="no spare core"),
        pytest.param(False, 8, 1, id="dedicated"),
    ],
)
def test_only_a_shared_machine_lends_one_core(
    monkeypatch: pytest.MonkeyPatch, is_shared: bool, cores: int, expected_threads: int
) -> None:
    monkeypatch.setattr(spare_core, "allowed_cores", lambda: cores)

    with spare_core.borrowing_spare_core(TrainerSetup(is_shared=is_shared)):
        assert torch.get_num_threads() == expected_threads

    assert torch.get_num_threads() == 1


def test_core_is_given_back_if_the_allocation_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_core, "allowed_cores", lambda: 2)

    with pytest.raises(MemoryError), spare_core.borrowing_spare_core(TrainerSetup(is_shared=True)):
        raise MemoryError

    assert torch.get_num_threads() == 1
