"""One trainer in a memory mode, with the product's inner step and optimizer, in a swarm of one."""

from collections.abc import Callable
from contextlib import closing
from typing import Literal

import numpy as np
import torch

from peers.founding.hyperparameters import usual_decay
from peers.machine.accelerator import Device, MemoryMode
from peers.models.model import build
from peers.models.weights import model_from_base
from peers.training.learning_rate import share_at
from peers.training.step import InnerStep, StepOptions, model_for
from peers.training.summing import bf16_embeddings
from swarm.charter.components import outer_rule
from swarm.node.training.messages import Base
from swarm.vector.grid import Vector
from tests.lab.rungs.cases import Case
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, play_rounds

CONTROL = "plain bf16"
"""The float32 mode's code with bfloat16 matrices: no correction, and torch's own optimizer."""
RESIDUAL = "bf16 residual"
"""The float32 mode with the residual stream of an NVIDIA card's compiled passes. Here it is rounded more often."""
Variant = MemoryMode | Literal["plain bf16", "bf16 residual"]
_DEVICE = Device("cpu", "a CPU that computes in bf16", 2**33, ("bf16", "fp32"))
_SCORED_TOKENS = 512


def train_bases(case: Case, variant: Variant) -> list[Vector]:
    """The Shared Base after each round."""
    rule = outer_rule(case.outer)
    bases = list[Vector]()
    state_VN = rule.zero_state(case.start.base_N.size)

    def outer_step(base_N: Vector, update_N: Vector, round_number: int) -> Vector:
        bases.append(base_N.copy())
        rule.step(bases[-1], state_VN, update_N, round_number)
        return bases[-1]

    _train(case, variant, lambda node: play_rounds(node, case.start.base_N, case.rounds, outer_step))
    return bases


def idle_updates(case: Case, variant: Variant, base_N: Vector) -> dict[str, float]:
    """The largest element of an update after no step, and after a round's steps at a rate of zero."""
    largest: dict[str, float] = {}

    def play(node: FakeNode) -> None:
        node.receive()
        node.store_base(base_N)
        node.send(Base(1, seconds=0.0))
        largest["no_steps"] = float(np.abs(node.receive_update()).max())
        node.send(Base(2))
        largest["zero_rate"] = float(np.abs(node.receive_update()).max())
        node.stop(base_N, 2)

    assert case.training.inner_lr == 0
    _train(case, variant, play)
    return largest


@torch.no_grad()
def held_out_loss(case: Case, base_N: Vector) -> float:
    """Nats a token, with float32 weights and passes."""
    model = model_from_base(case.start.config_json, base_N, {})
    pieces = case.held_out_BL.split(_SCORED_TOKENS // case.training.sequence_length)
    return float(np.mean([float(_loss(model(piece_BL[:, :-1]).logits, piece_BL[:, 1:])) for piece_BL in pieces]))


def _loss(logits_BLV: torch.Tensor, targets_BL: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits_BLV.flatten(0, 1), targets_BL.flatten())


def _train(case: Case, variant: Variant, play: Callable[[FakeNode], object]) -> None:
    step = _inner_step(case, variant)
    batches = iter(case.batches_SBL)
    node = FakeNode(case.start.base_N.size)

    def script() -> None:
        try:
            play(node)
        finally:
            node.die()

    # Whichever side fails closes its socket, so that the other one ends too.
    with BackgroundScript(script), closing(node._trainer_socket):
        optimizer = node.wrap(step.model, step.inner, case.training)
        while not optimizer.is_finished:
            share = share_at(case.training, usual_decay(case.rounds), optimizer.round, optimizer.steps)
            for group in optimizer.param_groups:
                group["lr"] = share * case.training.inner_lr
            step(next(batches))
            optimizer.count_step()
    assert all(step.updater.pop_step_outcomes()), "a step was skipped"
    assert step.accumulator.micro_batch == case.micro_batch


def _inner_step(case: Case, variant: Variant) -> InnerStep:
    if variant == CONTROL:
        memory_mode = "float32"
        model = build(case.start.config_json)
        for parameter in model.parameters():
            parameter.data = parameter.data.bfloat16() if parameter.ndim > 1 else parameter.data
    elif variant == RESIDUAL:
        memory_mode = "float32"
        model = model_for(case.start.config_json)
    else:
        memory_mode = variant
        model = model_for(case.start.config_json, memory_mode=variant)
    step = InnerStep(model, case.training, _DEVICE, StepOptions(memory_mode=memory_mode, precision="bf16"))
    if variant == RESIDUAL:
        model.get_input_embeddings().register_forward_hook(bf16_embeddings)
    step.accumulator.setting = (case.micro_batch, step.accumulator.setting[1])
    return step
