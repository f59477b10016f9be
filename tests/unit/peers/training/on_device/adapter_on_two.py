"""Training a LoRA adapter on two simulated cards, of which one has no bf16. `test_on_device.py` runs this on both."""

import torch
from simulated_device import kernels

from peers.machine.accelerator import cpu
from peers.machine.trainer_memory import AdapterLayout
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL, gradient_of, make_adapter_step, weights_of
from tests.unit.peers.training.on_device.two_ranks import CARDS, RANKS, is_same_on_both_ranks, own_rows


def test_ranks_train_one_adapter_in_float32() -> None:
    layout = AdapterLayout(form="bf16", precision="fp32", uses_checkpointing=False)
    tokens_BL = TOKENS_BL[:, :9]
    on_cpu = make_adapter_step(cpu(), layout)
    on_cards = make_adapter_step(CARDS, layout, RANKS)
    kernels.PRODUCTS.clear()  # the dtypes in which the card has multiplied matrices

    on_cpu(tokens_BL)
    on_cards(own_rows(tokens_BL))

    assert relative_error(gradient_of(on_cards), gradient_of(on_cpu)) < 1e-4
    assert is_same_on_both_ranks(weights_of(on_cards))
    assert {torch.float32} == kernels.PRODUCTS
