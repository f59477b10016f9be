"""The streamed memory mode on one card, and falling back to it."""

import gc
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from simulated_device import machine, streams
from simulated_device.driver import DRIVER

from benchmarks.home.charters import draft
from peers.machine.accelerator import cpu
from peers.machine.device import NoMemoryError, probe
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.models.model import build
from peers.models.reading import Reading
from peers.training.copies import DeviceCopier
from peers.training.held_out import HeldOutText, make_vote_scorer
from peers.training.memory_modes import MemoryModeSelector
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep, StepOptions
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE
from swarm.node.training.messages import TrainerHello
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL,
    TOKENS_BL,
    TRAINING,
    distance,
    extra_bytes,
    failing,
    flat,
    leave,
    step_on,
)

CARD = probe()
STREAMED = StepOptions(memory_mode="streamed", precision="fp32")
HEAVY = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 8}
"""Its weights outweigh the passes of `SHORT`."""
SHORT = msgspec.structs.replace(TRAINING, batch_size=1, sequence_length=8, inner_steps=3)


@pytest.fixture(autouse=True)
def free_card() -> Iterator[None]:
    gc.freeze()  # each failed attempt collects garbage
    yield
    leave(None)
    DRIVER.fraction = 1.0


@pytest.fixture(scope="module")
def right_N() -> torch.Tensor:
    return gradient(step_on(CARD, replace(STREAMED, memory_mode="lean")))


def gradient(step: InnerStep, tokens_BL: torch.Tensor = TOKENS_BL) -> torch.Tensor:
    step.accumulator.backward(tokens_BL)
    return flat(each.grad.float() for each in step.model.parameters()) / step.accumulator.scaler.get_scale()


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_gradients_are_those_of_the_plain_pass(precision: Any, right_N: torch.Tensor) -> None:
    step = step_on(CARD, replace(STREAMED, precision=precision))
    assert distance(gradient(step), right_N) < 0.02
    assert {each.device.type for each in step.model.parameters()} == {"cpu"}


def test_each_layer_is_uploaded_twice_for_all_micro_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    step = step_on(CARD, STREAMED)
    upload = DeviceCopier.upload
    uploads = Counter[int]()

    def counted(copies: DeviceCopier, sources: Sequence[torch.Tensor]) -> Any:
        uploads.update(map(id, sources))
        return upload(copies, sources)

    monkeypatch.setattr(DeviceCopier, "upload", counted)
    step.accumulator.setting = (1, True)
    gradient(step)
    assert {uploads[id(each)] for each in step.model.model.layers.parameters()} == {2}


@pytest.mark.parametrize("forgotten", [(streams.Event, "synchronize"), (streams.Stream, "wait_stream"), None])
def test_missing_wait_for_a_copy_yields_nans(forgotten: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    copies = DeviceCopier(CARD.kind, 0)
    arrived = torch.zeros(9)
    if forgotten is None:
        assert copies.upload([torch.ones(9)])._tensors[0].isnan().all()
        return
    monkeypatch.setattr(*forgotten, lambda *_: None)
    copies.download(torch.ones(9, device=CARD.kind), arrived)
    copies.finish()
    assert arrived.isnan().all()


def test_training_continues_with_a_warning_if_pinned_memory_is_refused(
    right_N: torch.Tensor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DRIVER, "machine", replace(DRIVER.machine, cards=[replace(DRIVER.card, pinnable_bytes=0)]))
    step = step_on(CARD, STREAMED, said=(messages := []))
    step.report("")
    assert "copies are slower, since pinned memory was refused" in messages[0]
    assert distance(gradient(step), right_N) < 0.01


@pytest.mark.parametrize(
    ("host_bytes", "words"), [(2**20, "4 of 4 sequences in one passage, and the inputs of"), (0, "2 of 4 sequences")]
)
def test_layer_inputs_that_do_not_fit_move_to_the_host_or_to_another_pass(
    host_bytes: int, words: str, right_N: torch.Tensor
) -> None:
    small = replace(CARD, free_bytes=151_000)
    step = step_on(small, replace(STREAMED, host_bytes=host_bytes), said=(messages := []))
    step.accumulator.setting = (2, True)
    step.report("")
    assert words in messages[0]
    assert distance(gradient(step), right_N) < 0.01


def test_streamed_pass_that_does_not_fit_is_made_smaller() -> None:
    deep = {"num_hidden_layers": 5, "intermediate_size": 16}
    step = step_on(CARD, replace(STREAMED, host_bytes=2**20), said=(messages := []), **deep)
    step.accumulator.setting = (1, True)
    right_N = gradient(step)
    leave(extra_bytes(lambda: step.accumulator.backward(TOKENS_BL)) - 2**12)
    assert distance(gradient(step), right_N) == 0
    assert "layers wait in the machine's memory; out of memory with a passage of 4" in messages[-1]


def test_gradient_is_correct_on_a_card_that_fits_a_quarter_of_the_weights() -> None:
    """`make lab NAME=streamed` trains such a model: the optimizer's many small pieces are too slow here."""
    deep = HEAVY | {"num_hidden_layers": 48}
    tokens_BL = TOKENS_BL[:1, :9]
    plain = step_on(cpu(), replace(STREAMED, memory_mode="lean"), SHORT, **deep)
    leave(2 * sum(each.numel() for each in plain.model.parameters()) // 4)
    ours, right = (gradient(step, tokens_BL) for step in (step_on(CARD, STREAMED, SHORT, **deep), plain))
    assert distance(ours, right) < 0.01


def test_pass_that_fails_at_any_allocation_is_retried(right_N: torch.Tensor) -> None:
    step = step_on(CARD, STREAMED)
    with failing(None) as callers:
        gradient(step)
    before_bytes = DRIVER.used_bytes
    for number in range(2, len(callers), len(callers) // 4):
        with failing(number):
            assert distance(gradient(step), right_N) < 0.01
        assert step.accumulator.micro_batch == 4
        assert DRIVER.used_bytes == before_bytes


def test_scores_are_those_of_the_lean_memory_mode() -> None:
    score = make_vote_scorer(Reading(None, None, 10), bytes(range(128)), 64, ALONE, pytest.fail)
    ours, right = (
        [float(HeldOutText(TOKENS_BL.numpy(), step).loss_of(step.model)), *score(step.model)]
        for step in (step_on(CARD, STREAMED), step_on(CARD, replace(STREAMED, memory_mode="lean")))
    )
    assert ours == right
    assert len(ours) == 3


def available_memory_modes(config: dict[str, Any], **choices: Any) -> MemoryModeSelector:
    parameters = sum(each.numel() for each in build(json.dumps(config)).parameters())
    charter = draft(parameters)
    model = msgspec.structs.replace(charter.model, config_json=json.dumps(config))
    on_card = TrainerSetup(on_accelerator=True, device_bytes=2 * DRIVER_BYTES, **choices)
    return MemoryModeSelector(msgspec.structs.replace(charter, model=model, training=SHORT), on_card, CARD)


def squeeze(step: InnerStep, free_bytes: int | None) -> None:
    """Lets another program take the gradients' memory too, leaving only the given number of bytes."""
    step.model.zero_grad()
    leave(free_bytes)


def test_two_mode_fallbacks_in_one_round_keep_its_steps_and_the_optimizer_state(tmp_path: Path) -> None:
    base_N = flatten_weights(build(json.dumps(MODEL | HEAVY)))
    updates = list[np.ndarray]()

    def script(node: FakeNode) -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, base_N)
        updates.append(node.receive_update().copy())
        node.stop(base_N, 1)

    def one_round(spare_bytes: Sequence[int | None]) -> list[str]:
        mode_selector = available_memory_modes(MODEL | HEAVY)
        node = FakeNode(base_N.size)
        used = list[str]()
        step = step_on(CARD, StepOptions(mode_selector=mode_selector), SHORT, **HEAVY)
        with BackgroundScript(lambda: script(node)), closing(node._trainer_socket):
            kept = InnerState(tmp_path, step.model, step.inner, "")
            optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, SHORT)
            for number, each in enumerate(spare_bytes):
                squeeze(step, each)
                step(TOKENS_BL[number : number + 1, :9])
                used.append(mode_selector.description)
                optimizer.count_step()
        node.close()
        assert {int(state["step"]) for state in optimizer.state.values()} == {3}
        assert kept._inner.state is step.inner.state
        assert optimizer.param_groups is step.inner.param_groups
        return used

    assert one_round([None, None, None]) == 3 * ["in float32 mode, the fastest that fits"]
    _, lean, streamed = one_round([None, 2**18, 2**18])
    assert lean.startswith("in lean mode, since one sequence of 8 tokens did not fit in float32 mode")
    assert streamed.startswith("in streamed mode, since one sequence of 8 tokens did not fit in lean mode")
    assert distance(*map(torch.from_numpy, updates)) < 0.1


def test_setup_falls_back_unless_the_mode_is_fixed_or_host_memory_is_too_small() -> None:
    leave(2 * 10**6)
    for choices in ({"memory_mode": "float32"}, {"memory_bytes": 10**9}):
        with pytest.raises(NoMemoryError):
            step_on(
                CARD, StepOptions(mode_selector=available_memory_modes(MODEL | HEAVY, **choices)), SHORT, **HEAVY
            ).make_states()
        leave(2 * 10**6)
    step = step_on(CARD, StepOptions(mode_selector=available_memory_modes(MODEL | HEAVY)), SHORT, **HEAVY)
    step.make_states()
    assert step.memory_mode == "streamed"
    assert step.accumulator.backward(TOKENS_BL[:1, :9]).isfinite()


def test_trainer_waits_instead_of_falling_back_if_a_game_takes_all_memory() -> None:
    step = step_on(CARD, StepOptions(mode_selector=available_memory_modes(MODEL)), SHORT)
    machine.fill(Path(machine.__file__).parent, CARD.memory_bytes, 0)
    with pytest.raises(NoMemoryError):
        step(TOKENS_BL[:1, :9])
    leave(None)
    assert step(TOKENS_BL[:1, :9]).isfinite()
    assert step.memory_mode == "float32"


def test_mode_fallback_that_runs_out_of_memory_is_finished_later(monkeypatch: pytest.MonkeyPatch) -> None:
    mode_selector = available_memory_modes(MODEL)
    tokens_BL = TOKENS_BL[:1, :9]
    step = step_on(CARD, StepOptions(mode_selector=mode_selector), SHORT)
    first = float(step(tokens_BL))
    mode_selector.step_down("lean", "a test")
    monkeypatch.setattr(mode_selector, "choose_fallback", lambda: None)
    with failing(20), pytest.raises(NoMemoryError):
        step(tokens_BL)
    assert HeldOutText(TOKENS_BL.numpy(), step).loss_of(step.model) is None, "half of the weights are lean"
    assert float(step(tokens_BL)) < first
    assert HeldOutText(TOKENS_BL.numpy(), step).loss_of(step.model) is not None


def test_the_optimizer_copies_only_to_and_from_pinned_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU would wait for every copy of ordinary memory."""
    step = step_on(CARD, STREAMED)
    copy = torch.Tensor.copy_
    strays = list[bool]()
    gradient(step, TOKENS_BL[:1, :9])
    held = {each.untyped_storage().data_ptr() for weight in step.model.parameters() for each in (weight, weight.grad)}

    def noted(target: torch.Tensor, source: torch.Tensor, **options: bool) -> torch.Tensor:
        if target.device != source.device:
            strays.append((target if target.is_cpu else source).untyped_storage().data_ptr() in held)
        return copy(target, source, **options)

    monkeypatch.setattr(torch.Tensor, "copy_", noted)
    step.updater.step()
    assert strays
    assert not any(strays)
