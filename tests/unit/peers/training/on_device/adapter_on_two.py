"""An adapter on two ranks, of which one has no bf16."""

from typing import Any

import torch
from simulated_device import kernels

from peers.machine.accelerator import cpu
from peers.machine.trainer_memory import AdapterLayout
from peers.training.parallel import connect_ranks, rank_and_world_size, start_devices
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL, adapter_step_on, distance, flat

RANKS = connect_ranks("sim", *rank_and_world_size())
CARDS: Any = start_devices("sim", RANKS)


def test_ranks_train_one_adapter_in_float32() -> None:
    holding = AdapterLayout("bf16", "fp32", uses_checkpointing=False)
    tokens_BL = TOKENS_BL[:, :9]
    alone = adapter_step_on(cpu(), holding)
    step = adapter_step_on(CARDS, holding, RANKS)
    kernels.PRODUCTS.clear()
    alone(tokens_BL)
    step(tokens_BL[RANKS.number :: 2])
    ours, right = (flat(each.grad for each in made.model.parameters() if each.requires_grad) for made in (step, alone))
    assert distance(ours, right) < 1e-4
    assert len(set(RANKS.gather(flat(step.model.parameters()).numpy().tobytes()))) == 1
    assert {torch.float32} == kernels.PRODUCTS
