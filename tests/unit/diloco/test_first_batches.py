"""Tests the checksum by which peers notice that they draw the same batches."""

import copy
import pickle
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from swarm.diloco.first_batches import FirstBatches


def batches(seed: int) -> list[Tensor]:
    return list(torch.randn(5, 1000, 8, generator=torch.Generator().manual_seed(seed)))


def checksum(inputs: Iterable[object], run_id: str = "run") -> int:
    """Return the checksum of a loop with these inputs, which calls only a part of its model."""
    model = nn.ModuleDict({"part": nn.Identity()})
    watcher = FirstBatches(model, run_id)
    for batch in inputs:
        with torch.no_grad():
            model["part"](torch.randn(4, 8))  # An evaluation does not count.
        model["part"](batch)
        watcher.on_step()
    assert not any(module._forward_pre_hooks for module in model.modules())
    return watcher.checksum


def test_only_the_same_batches_in_the_same_run_give_the_same_checksum() -> None:
    first = checksum(batches(seed=1))

    assert checksum(batches(seed=1)) == first
    assert checksum({"inputs": [batch], "name": "x"} for batch in batches(seed=1)) == first
    assert checksum(batches(seed=2)) not in (0, first)
    assert checksum(batches(seed=1), "another run") not in (0, first)


def test_inputs_that_never_change_give_no_checksum() -> None:
    assert not checksum([torch.ones(4, 8)] * 5)


def test_inputs_without_plain_values_give_no_checksum() -> None:
    assert not checksum(batch.to_sparse() for batch in batches(seed=1))


def test_a_watched_model_can_be_copied_pickled_and_compiled_whole() -> None:
    model = nn.Linear(8, 2)
    FirstBatches(model, "run")
    compiled = torch.compile(lambda batch: model(batch), backend="eager", fullgraph=True)
    (batch, *_) = batches(seed=1)

    for same in (copy.deepcopy(model), pickle.loads(pickle.dumps(model)), compiled):
        assert torch.equal(same(batch), model(batch))


def test_a_copy_of_a_watched_model_loses_the_hooks() -> None:
    model = nn.Linear(8, 2)
    FirstBatches(model, "run")
    average = copy.deepcopy(model)

    assert not average._forward_pre_hooks
    assert not average._forward_pre_hooks_with_kwargs
    assert model._forward_pre_hooks
