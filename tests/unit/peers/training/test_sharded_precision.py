"""A sharded model changes its precision through FSDP's internals, so this runs with every tested release of torch."""

import json
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist

from peers.machine.device import DTYPES
from peers.training.sharding import gather_in, shard
from peers.training.step import model_for
from swarm.diloco.ranks import ALONE
from tests.processes.credentials import TINY_MODEL


@pytest.fixture
def one_rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("one_rank")
def test_layers_are_gathered_in_the_precision_that_was_set_last() -> None:
    model = model_for(json.dumps(TINY_MODEL), is_sharded=True)
    shard(model, "cpu", "bf16", ALONE)
    seen: list[torch.dtype] = []
    model.model.layers[0].mlp.up_proj.register_forward_pre_hook(lambda layer, _: seen.append(layer.weight.dtype))

    for precision in ("bf16", "fp32", "bf16"):
        gather_in(model, precision)
        model.zero_grad()
        model(torch.tensor([[1, 2, 3]])).logits.sum().backward()

        assert seen.pop() == DTYPES[precision]
        assert {parameter.grad.dtype for parameter in model.parameters()} == {torch.float32}
