"""The streamed memory mode on one simulated card, and falling back to it. `test_on_device.py` runs this file.

The *streamed* mode keeps the weights of the lean mode in the host's memory, and copies one layer at a time to the card.
One *passage* through the layers serves several micro-batches. A trainer that runs out of memory falls back from the
float32 mode to the lean one, and then to this one, as its `MemoryModeSelector` decides.
"""

import gc
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pytest
import torch
from simulated_device import streams
from simulated_device.driver import DRIVER

from benchmarks.home.charters import draft
from peers.machine.accelerator import Precision, cpu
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
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL_CONFIG,
    TOKENS_BL,
    TRAINING,
    end_game,
    fail_allocation,
    flatten_on_cpu,
    make_step,
    measure_peak_bytes,
    record_allocations,
    set_game_memory,
    start_game,
)

CARD = probe()
STREAMED = StepOptions(memory_mode="streamed", precision="fp32")
LEAN = StepOptions(memory_mode="lean", precision="fp32")
SHORT_TRAINING = msgspec.structs.replace(TRAINING, batch_size=1, sequence_length=8, inner_steps=3)
SHORT_TOKENS_BL = TOKENS_BL[:1, :9]
LARGER_MODEL = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 8}
"""Changes to the model's config, with which its weights take far more memory than a short pass does."""


@pytest.fixture(autouse=True)
def free_card_afterwards() -> Iterator[None]:
    gc.freeze()  # speeds up the garbage collection after each failed attempt
    yield
    end_game()
    DRIVER.fraction = 1.0  # lifts any limit that the trainer has set for torch


def read_gradient(step: InnerStep) -> torch.Tensor:
    """Return the gradient without fp16's loss scale."""
    scaled_N = flatten_on_cpu(parameter.grad.float() for parameter in step.model.parameters())
    return scaled_N / step.accumulator.scaler.get_scale()


def compute_gradient(step: InnerStep, tokens_BL: torch.Tensor = TOKENS_BL) -> torch.Tensor:
    step.accumulator.backward(tokens_BL)
    return read_gradient(step)


@pytest.fixture(scope="module")
def lean_gradient() -> torch.Tensor:
    return compute_gradient(make_step(CARD, LEAN))


def set_micro_batch(step: InnerStep, sequences: int) -> None:
    uses_checkpointing = True
    step.accumulator.setting = (sequences, uses_checkpointing)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_gradients_are_those_of_the_plain_pass(precision: Precision, lean_gradient: torch.Tensor) -> None:
    step = make_step(CARD, replace(STREAMED, precision=precision))

    assert relative_error(compute_gradient(step), lean_gradient) < 0.02
    assert {parameter.device.type for parameter in step.model.parameters()} == {"cpu"}


def test_each_layer_is_uploaded_twice_for_all_micro_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """That is once for the forward pass and once for the backward pass."""
    step = make_step(CARD, STREAMED)
    real_upload = DeviceCopier.upload
    uploads_by_id = Counter[int]()

    def count_upload(copier: DeviceCopier, tensors: Sequence[torch.Tensor]) -> Any:
        uploads_by_id.update(id(tensor) for tensor in tensors)
        return real_upload(copier, tensors)

    monkeypatch.setattr(DeviceCopier, "upload", count_upload)
    set_micro_batch(step, sequences=1)

    compute_gradient(step)

    assert {uploads_by_id[id(parameter)] for parameter in step.model.model.layers.parameters()} == {2}


def test_upload_that_is_not_waited_for_yields_nans() -> None:
    """The simulated card shows NaNs in an unfinished copy, so that the other tests would notice a missing wait."""
    upload = DeviceCopier(CARD.kind, 0).upload([torch.ones(9)])

    assert upload._tensors[0].isnan().all()


@pytest.mark.parametrize(("owner", "wait_method"), [(streams.Event, "synchronize"), (streams.Stream, "wait_stream")])
def test_download_with_a_missing_wait_yields_nans(
    owner: type, wait_method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    copier = DeviceCopier(CARD.kind, 0)
    target = torch.zeros(9)
    monkeypatch.setattr(owner, wait_method, lambda *_: None)

    copier.download(torch.ones(9, device=CARD.kind), target)
    copier.finish()

    assert target.isnan().all()


def test_training_continues_with_a_warning_if_pinned_memory_is_refused(
    lean_gradient: torch.Tensor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DRIVER, "machine", replace(DRIVER.machine, cards=[replace(DRIVER.card, pinnable_bytes=0)]))
    reports: list[str] = []

    step = make_step(CARD, STREAMED, reports=reports)
    step.report("")

    assert "copies are slower, since pinned memory was refused" in reports[0]
    assert relative_error(compute_gradient(step), lean_gradient) < 0.01


@pytest.mark.parametrize(
    ("host_bytes", "plan"),
    [(2**20, "4 of 4 sequences in one passage, and the inputs of"), (0, "2 of 4 sequences")],
    ids=["the host has room", "the host has none"],
)
def test_layer_inputs_that_do_not_fit_move_to_the_host_or_to_another_pass(
    host_bytes: int, plan: str, lean_gradient: torch.Tensor
) -> None:
    """A passage keeps every layer's inputs for the backward pass. This card is too small for those of a whole batch."""
    small_card = replace(CARD, free_bytes=151_000)
    reports: list[str] = []

    step = make_step(small_card, replace(STREAMED, host_bytes=host_bytes), reports=reports)
    set_micro_batch(step, sequences=2)
    step.report("")

    assert plan in reports[0]
    assert relative_error(compute_gradient(step), lean_gradient) < 0.01


def test_streamed_pass_that_does_not_fit_is_made_smaller() -> None:
    reports: list[str] = []
    options = replace(STREAMED, host_bytes=2**20)
    step = make_step(CARD, options, reports=reports, num_hidden_layers=5, intermediate_size=16)
    set_micro_batch(step, sequences=1)
    passage_bytes = measure_peak_bytes(lambda: step.accumulator.backward(TOKENS_BL))
    expected_gradient = read_gradient(step)

    start_game(leaving_bytes=passage_bytes - 4096)

    assert torch.equal(compute_gradient(step), expected_gradient)
    assert "layers wait in the machine's memory; out of memory with a passage of 4" in reports[-1]


def test_gradient_is_correct_on_a_card_that_fits_a_quarter_of_the_weights() -> None:
    """The optimizer's step would be too slow here. `make lab NAME=streamed` trains such a model."""
    deep_model = LARGER_MODEL | {"num_hidden_layers": 48}
    on_cpu = make_step(cpu(), LEAN, SHORT_TRAINING, **deep_model)
    bfloat16_weight_bytes = 2 * on_cpu.model.num_parameters()
    start_game(leaving_bytes=bfloat16_weight_bytes // 4)

    gradient = compute_gradient(make_step(CARD, STREAMED, SHORT_TRAINING, **deep_model), SHORT_TOKENS_BL)

    assert relative_error(gradient, compute_gradient(on_cpu, SHORT_TOKENS_BL)) < 0.01


def test_pass_that_fails_at_any_allocation_is_retried(lean_gradient: torch.Tensor) -> None:
    step = make_step(CARD, STREAMED)
    with record_allocations() as allocations:
        compute_gradient(step)
    bytes_before = DRIVER.used_bytes

    for index in range(2, len(allocations), len(allocations) // 4):
        with fail_allocation(index):
            gradient = compute_gradient(step)

        assert relative_error(gradient, lean_gradient) < 0.01
        assert step.accumulator.micro_batch == TRAINING.batch_size
        assert DRIVER.used_bytes == bytes_before, "the failed pass has left nothing on the card"


def held_out_loss(step: InnerStep) -> Any:
    return HeldOutText(TOKENS_BL.numpy(), step).nats_of(step.model)


def test_scores_are_those_of_the_lean_memory_mode() -> None:
    streamed = make_step(CARD, STREAMED)
    lean = make_step(CARD, LEAN)
    reading = Reading(folder=None, tokenizer=None, boundary=10)
    score_for_vote = make_vote_scorer(reading, bytes(range(128)), window=64, ranks=ALONE, warn=pytest.fail)

    assert held_out_loss(streamed).cpu().tolist() == held_out_loss(lean).cpu().tolist()
    scores = list(score_for_vote(streamed.model))
    assert scores == list(score_for_vote(lean.model))
    assert len(scores) == 2, "one for each window of the text"


def make_mode_selector(config: dict[str, Any], **setup: Any) -> MemoryModeSelector:
    """Return the selector for the model with these changes to its config. It expects that float32 will fit."""
    config_json = json.dumps(MODEL_CONFIG | config)
    charter = draft(build(config_json).num_parameters())
    model = msgspec.structs.replace(charter.model, config_json=config_json)
    charter = msgspec.structs.replace(charter, model=model, training=SHORT_TRAINING)
    return MemoryModeSelector(charter, TrainerSetup(on_accelerator=True, device_bytes=2 * DRIVER_BYTES, **setup), CARD)


class RoundResult(NamedTuple):
    update_N: torch.Tensor
    modes: list[str]
    """The selector's description of the memory mode after each step."""


def train_one_round(folder: Path, free_bytes_by_step: Sequence[int | None]) -> RoundResult:
    """Train the larger model for a round. Before each step, a game leaves this much memory, or with None all of it."""
    base_N = flatten_weights(build(json.dumps(MODEL_CONFIG | LARGER_MODEL)))
    selector = make_mode_selector(LARGER_MODEL)
    step = make_step(CARD, StepOptions(mode_selector=selector), SHORT_TRAINING, **LARGER_MODEL)
    node = FakeNode(base_N.size)
    updates: list[np.ndarray] = []
    modes: list[str] = []

    def play_node() -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, base_N)
        updates.append(node.receive_update())
        node.stop(base_N, round_number=1)

    with BackgroundScript(play_node), closing(node._trainer_socket):
        saved_state = InnerState(folder, step.model, step.inner, digest="")
        optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, SHORT_TRAINING)
        for index, free_bytes in enumerate(free_bytes_by_step):
            step.model.zero_grad()  # so that the game takes the gradients' memory too
            if free_bytes is None:
                end_game()
            else:
                start_game(leaving_bytes=free_bytes)
            step(TOKENS_BL[index : index + 1, :9])
            modes.append(selector.description)
            optimizer.count_step()
    node.close()

    # A fallback replaces the inner optimizer. Its state must have counted every step, and still be the shared one.
    assert {int(state["step"]) for state in optimizer.state.values()} == {len(free_bytes_by_step)}
    assert saved_state._inner.state is step.inner.state
    assert optimizer.param_groups is step.inner.param_groups
    return RoundResult(torch.from_numpy(updates[0]), modes)


def test_two_mode_fallbacks_in_one_round_keep_its_steps_and_the_optimizer_state(tmp_path: Path) -> None:
    undisturbed = train_one_round(tmp_path, free_bytes_by_step=[None, None, None])
    squeezed = train_one_round(tmp_path, free_bytes_by_step=[None, 2**18, 2**18])

    assert undisturbed.modes == 3 * ["in float32 mode, the fastest that fits"]
    assert squeezed.modes[1].startswith("in lean mode, since one sequence of 8 tokens did not fit in float32 mode")
    assert squeezed.modes[2].startswith("in streamed mode, since one sequence of 8 tokens did not fit in lean mode")
    assert relative_error(undisturbed.update_N, squeezed.update_N) < 0.1


def set_up_on_small_card(**setup: Any) -> InnerStep:
    """Set up the larger model, of half a million parameters, with only 2 MB free on the card."""
    start_game(leaving_bytes=2 * 10**6)
    options = StepOptions(mode_selector=make_mode_selector(LARGER_MODEL, **setup))
    step = make_step(CARD, options, SHORT_TRAINING, **LARGER_MODEL)
    step.make_states()
    return step


def test_setup_falls_back_unless_the_mode_is_fixed_or_host_memory_is_too_small() -> None:
    with pytest.raises(NoMemoryError):
        set_up_on_small_card(memory_mode="float32")
    with pytest.raises(NoMemoryError):
        set_up_on_small_card(memory_bytes=10**9)

    step = set_up_on_small_card()
    assert step.memory_mode == "streamed"
    assert step.accumulator.backward(SHORT_TOKENS_BL).isfinite()


def test_trainer_waits_instead_of_falling_back_if_a_game_takes_all_memory() -> None:
    step = make_step(CARD, StepOptions(mode_selector=make_mode_selector({})), SHORT_TRAINING)

    set_game_memory(CARD.memory_bytes)
    with pytest.raises(NoMemoryError):
        step(SHORT_TOKENS_BL)

    end_game()
    assert step(SHORT_TOKENS_BL).isfinite()
    assert step.memory_mode == "float32"


def test_mode_fallback_that_runs_out_of_memory_is_finished_later(monkeypatch: pytest.MonkeyPatch) -> None:
    selector = make_mode_selector({})
    step = make_step(CARD, StepOptions(mode_selector=selector), SHORT_TRAINING)
    first_loss = float(step(SHORT_TOKENS_BL))

    # The next step has to convert the model to the lean mode, fails half way, and has no further fallback.
    selector.step_down("lean", "a test")
    monkeypatch.setattr(selector, "choose_fallback", lambda: None)
    with fail_allocation(20), pytest.raises(NoMemoryError):
        step(SHORT_TOKENS_BL)
    assert held_out_loss(step) is None, "a half-converted model is not scored"

    assert float(step(SHORT_TOKENS_BL)) < first_loss
    assert held_out_loss(step) is not None


def test_the_optimizer_copies_only_to_and_from_pinned_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The weights and gradients are in ordinary memory, for every copy of which a GPU would have to wait."""
    step = make_step(CARD, STREAMED)
    compute_gradient(step, SHORT_TOKENS_BL)
    ordinary_addresses: set[int] = set()
    for weight in step.model.parameters():
        ordinary_addresses |= {weight.untyped_storage().data_ptr(), weight.grad.untyped_storage().data_ptr()}
    real_copy = torch.Tensor.copy_
    copied_host_addresses: set[int] = set()

    def record_copy(target: torch.Tensor, source: torch.Tensor, **options: bool) -> torch.Tensor:
        if target.device != source.device:
            on_host = target if target.is_cpu else source
            copied_host_addresses.add(on_host.untyped_storage().data_ptr())
        return real_copy(target, source, **options)

    monkeypatch.setattr(torch.Tensor, "copy_", record_copy)

    step.updater.step()

    assert copied_host_addresses
    assert not copied_host_addresses & ordinary_addresses
