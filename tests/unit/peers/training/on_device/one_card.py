"""The trainer on one card, whose memory other programs take and give back."""

import gc
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib import import_module
from itertools import repeat
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from simulated_device import kernels, machine
from simulated_device.driver import DRIVER

from benchmarks.home.charters import draft
from benchmarks.scaling.training import Swarm, train_data_parallel, train_swarm
from peers.machine.accelerator import Precision, cpu
from peers.machine.device import NoMemoryError, keep_within_free, probe
from peers.machine.trainer_memory import AdapterLayout
from peers.models.model import build
from peers.models.reading import Reading
from peers.privacy.account import ACCOUNT, Account
from peers.privacy.examples import find_examples
from peers.training.attempts import MemoryWaiter
from peers.training.held_out import HeldOutText, make_vote_scorer
from peers.training.inner_loop import run_inner_loop
from peers.training.parallel import start_devices
from peers.training.private_loop import PrivateSteps
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Recipe, Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE
from swarm.node.training.messages import Release, Released, Score, Scored, TrainerHello, Warned
from swarm.sovereignty.privacy import Budget
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL,
    TOKENS_BL,
    TRAINING,
    adapter_step_on,
    distance,
    extra_bytes,
    failing,
    flat,
    gradient_of,
    leave,
    step_on,
)

CARD = probe()
EXACT = StepOptions(precision="fp32")
BASE_N = flatten_weights(build(json.dumps(MODEL)))
TEXT = bytes(range(256)) * 8


@pytest.fixture(autouse=True)
def free_card(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("peers.training.attempts.POLL_INTERVAL_S", 0.01)
    gc.freeze()  # each failed attempt collects garbage
    yield
    leave(None)
    DRIVER.fraction = 1.0


@pytest.fixture
def without_float64(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on Apple's GPUs."""
    monkeypatch.setattr(DRIVER, "machine", replace(DRIVER.machine, cards=[replace(DRIVER.card, has_float64=False)]))


class SameTokens:
    def take(self, sequences: int) -> torch.Tensor:
        return TOKENS_BL


def train(step: InnerStep, folder: Path, script: Callable[[FakeNode], object], score: Any = None) -> None:
    """Runs the trainer's loop beside a node that plays a script."""
    node = FakeNode(BASE_N.size)

    def play() -> None:
        try:
            script(node)
        except BaseException:
            node.die()
            raise

    with BackgroundScript(play):
        try:
            kept = InnerState(folder, step.model, step.inner, "")
            optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, step.training)
            optimizer.score_pieces_with = score
            run_inner_loop(optimizer, step, SameTokens(), node.trainer, kept)
        finally:
            node._trainer_socket.close()
    node.close()


@pytest.mark.parametrize("changes", [{}, {"recipe": Recipe()}, {"mode": "gradient"}], ids=str)
def test_updates_are_those_of_the_cpu(changes: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> None:
    training = msgspec.structs.replace(TRAINING, **changes)
    updates = list[np.ndarray]()
    for device in (cpu(), CARD):
        step = step_on(device, EXACT, training)
        folder = tmp_path_factory.mktemp("state")
        train(
            step,
            folder,
            lambda node: updates.extend(play_rounds(node, BASE_N, 2, lambda base, update, _: base - update)),
        )
    for ours, right in zip(updates[2:], updates[:2], strict=True):
        assert distance(torch.from_numpy(ours), torch.from_numpy(right)) < 1e-4


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_matrix_products_use_the_chosen_precision(precision: Precision, dtype: torch.dtype) -> None:
    exact = step_on(CARD, EXACT)
    step = step_on(CARD, StepOptions(precision=precision))
    exact(TOKENS_BL)
    kernels.PRODUCTS.clear()
    step(TOKENS_BL)
    assert dtype in kernels.PRODUCTS
    assert distance(gradient_of(step), gradient_of(exact)) < 0.02


def test_a_batch_that_overflows_fp16_is_repeated_with_a_smaller_scale() -> None:
    step = step_on(CARD, StepOptions(precision="fp16"))
    step.accumulator.scaler.load_state_dict(step.accumulator.scaler.state_dict() | {"scale": 2.0**24})
    before = flat(step.model.parameters())
    step(TOKENS_BL)
    assert step.accumulator.scaler.get_scale() < 2**24
    assert step.updater.pop_step_outcomes() == [True]
    assert 0 < distance(flat(step.model.parameters()), before) < 0.1


def test_passes_shrink_beside_a_game_and_grow_after_it() -> None:
    messages: list[str] = []
    step = step_on(CARD, EXACT, said=messages)
    plain_bytes = extra_bytes(lambda: step.accumulator.backward(TOKENS_BL[:1]))
    step.accumulator.backward(TOKENS_BL)
    right = gradient_of(step)
    step.model.zero_grad()
    leave(plain_bytes - 1)
    step.accumulator.backward(TOKENS_BL)
    assert step.accumulator.setting == (1, True)
    assert distance(gradient_of(step), right) < 1e-5
    keep_within_free(CARD)  # as the loop does
    leave(None)
    step.accumulator.backward(TOKENS_BL)
    assert step.accumulator.setting == (4, False)
    assert messages[-1] == "4: other programs have given memory back"


@pytest.mark.usefixtures("without_float64")
def test_a_trainer_waits_while_a_game_fills_the_card_and_follows_its_node(tmp_path: Path) -> None:
    step = step_on(CARD)

    def script(node: FakeNode) -> None:
        def fill_the_card(round_number: int) -> None:
            leave(0)
            node.send_base(round_number, BASE_N)
            assert isinstance(waits := node.receive(), Warned)
            assert "waits: one sequence of 64 tokens does not fit" in waits.text
            assert "other programs hold" in waits.text

        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, BASE_N)
        node.receive_update()
        fill_the_card(2)
        node.send(Release())  # the round went by without this peer
        assert isinstance(node.receive(), Released)
        node.send_base(3, BASE_N)
        leave(None)
        assert node.receive() == Warned("Simulated GPU has memory again: the trainer continues", holds_up=True)
        assert node.receive_update().any()
        assert node.received[-1].round == 3
        assert step.accumulator.setting == (4, False)
        fill_the_card(4)
        node.stop(2 * BASE_N, 3)

    train(step, tmp_path, script)
    np.testing.assert_array_equal(flatten_weights(step.model), 2 * BASE_N, "a base is loaded without any free memory")


def test_step_that_does_not_fit_an_idle_card_is_refused() -> None:
    step = step_on(CARD)
    messages = list[str]()
    long_BL = torch.zeros(1, DRIVER.card.memory_bytes // 256, dtype=torch.int64)
    with pytest.raises(NoMemoryError, match=r"one sequence of \d+ tokens does not fit .* a larger device"):
        MemoryWaiter(CARD, ALONE, messages.append).retry_until_fits(
            lambda: step(long_BL), lambda _: pytest.fail("it waits")
        )
    assert not messages


def test_the_set_up_waits_for_memory_too() -> None:
    messages: list[str] = []
    leave(0)
    assert start_devices("sim", ALONE) is None
    step = MemoryWaiter(CARD, ALONE, messages.append).retry_until_fits(
        lambda: step_on(CARD), lambda _: leave(None) or True
    )
    assert step is not None
    assert step(TOKENS_BL).isfinite()
    assert "the model does not fit" in messages[0]


@pytest.mark.parametrize("recipe", [Recipe(), TRAINING.recipe, Recipe(optimizer="muon")], ids=str)
def test_training_continues_after_the_optimizer_ran_out_of_memory(recipe: Recipe) -> None:
    step = step_on(CARD, StepOptions(precision="fp16"), msgspec.structs.replace(TRAINING, recipe=recipe))
    first = float(step(TOKENS_BL))
    loss = step.accumulator.backward(TOKENS_BL)
    with failing(None) as allocations:
        step.updater.step(loss)
    for number in (0, len(allocations) // 2, len(allocations) - 1):
        loss = step.accumulator.backward(TOKENS_BL)
        with failing(number), pytest.raises(NoMemoryError, match="the optimizer's step"):
            step.updater.step(loss)
    assert float(step(TOKENS_BL)) < first
    assert step.updater.pop_step_outcomes() == [True] * 3


def test_saved_optimizer_state_is_loaded_without_any_free_memory(tmp_path: Path) -> None:
    step = step_on(CARD)
    again = step_on(CARD)
    step(TOKENS_BL)
    assert not InnerState(tmp_path, step.model, step.inner, "").save_if_due(1, 1)
    again.updater.make_states()
    leave(0)
    assert "resumes from round 1" in InnerState(tmp_path, again.model, again.inner, "").start_message
    ours, right = (flat(state["exp_avg"] for state in each.inner.state.values()) for each in (again, step))
    assert torch.equal(ours, right)


@pytest.mark.usefixtures("without_float64")
def test_the_held_out_loss_takes_less_memory_or_is_left_out() -> None:
    step = step_on(CARD, EXACT)
    messages = list[str]()
    one_bytes = extra_bytes(lambda: HeldOutText(TOKENS_BL[:1].numpy(), step).loss_of(step.model))
    held_out = HeldOutText(TOKENS_BL.numpy(), step, messages.append)
    right = float(held_out.loss_of(step.model))
    step.accumulator.backward(TOKENS_BL)
    leave(one_bytes - 1000)  # enough without the gradients
    assert float(held_out.loss_of(step.model)) == pytest.approx(right)
    assert not messages
    leave(0)
    assert held_out.loss_of(step.model) is None
    assert held_out.loss_of(step.model) is None
    assert len(messages) == 1
    assert messages[0].startswith("no held-out loss is shown while")
    assert step.model.training


@pytest.mark.usefixtures("without_float64")
def test_a_quality_vote_takes_less_memory_or_is_left_out(tmp_path: Path) -> None:
    step = step_on(CARD)
    messages = list[str]()
    reading = Reading(None, None, 0)
    one_bytes = extra_bytes(lambda: reading.piecewise_scorer(TEXT[:128], 64, 1)(step.model))

    def script(node: FakeNode) -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, BASE_N)
        node.receive_update()
        answers: list[Scored] = []
        for number, free_bytes in enumerate((None, one_bytes, 0)):
            leave(free_bytes)
            node.send(Score(number))
            answers.append(node.receive())
        assert answers[1].pieces == pytest.approx(answers[0].pieces)
        assert len(answers[0].pieces) == 16
        assert answers[2] == Scored(2, None)
        node.stop(BASE_N, 1)

    train(step, tmp_path, script, make_vote_scorer(reading, TEXT, 64, ALONE, messages.append))
    assert len(messages) == 1
    assert messages[0].startswith("this peer casts no quality votes while")


@pytest.mark.usefixtures("without_float64")
def test_private_steps_take_less_memory_and_waiting_costs_no_budget(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(TEXT * 20)
    model: Any = build(json.dumps(MODEL)).to("sim").train()
    budget = Budget(unit="sequence", epsilon=8.0, delta=1e-6, noise_multiplier=1e-6, max_grad_norm=1.0)
    account = Account(tmp_path / ACCOUNT)
    records = find_examples([tmp_path / "a.txt"], "sequence", 64)
    steps = PrivateSteps(model, records, Training(batch_size=4, sequence_length=64), budget, account, CARD)
    steps._sampler.draw = TOKENS_BL.numpy
    steps.rehearse()
    with failing(None) as allocations:
        steps.gradient()
    right = flat(each.grad for each in model.parameters())
    for share in (0.2, 0.7):  # in the first example, and in the third
        model.activation_checkpointing_disable()
        with failing(int(share * len(allocations))):
            steps.gradient()
        assert distance(flat(each.grad for each in model.parameters()), right) < 1e-3
    assert steps.uses_checkpointing
    assert account.steps == 3
    leave(0)
    for _ in range(3):
        with pytest.raises(NoMemoryError, match="a private step"):
            steps.gradient()
    assert account.steps == 4
    leave(None)
    steps.gradient()
    assert account.steps == 5
    assert distance(flat(each.grad for each in model.parameters()), right) < 1e-3


def test_torch_is_limited_to_the_memory_that_is_free() -> None:
    leave(CARD.memory_bytes // 4)
    keep_within_free(CARD)
    leave(None)  # as WSL2 does, the driver would give more
    torch.empty(CARD.memory_bytes // 5, dtype=torch.uint8, device="sim")
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(CARD.memory_bytes // 3, dtype=torch.uint8, device="sim")


def test_the_cache_is_given_back_when_another_program_takes_the_headroom() -> None:
    card = replace(CARD, headroom_bytes=CARD.memory_bytes // 10)
    keep_within_free(card)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(CARD.memory_bytes * 19 // 20 - DRIVER.used_bytes, dtype=torch.uint8, device="sim")
    torch.empty(CARD.memory_bytes * 17 // 20 - DRIVER.used_bytes, dtype=torch.uint8, device="sim")
    keep_within_free(card)
    assert DRIVER.reserved_bytes > 0.8 * CARD.memory_bytes
    machine.fill(Path(machine.__file__).parent, card.headroom_bytes, 0)
    keep_within_free(card)
    assert DRIVER.reserved_bytes == DRIVER.used_bytes


def test_one_unlucky_allocation_does_not_shrink_the_micro_batch() -> None:
    step = step_on(CARD, EXACT)
    step.accumulator.backward(TOKENS_BL)
    right = gradient_of(step)
    for number in (5, 150):
        with failing(number):
            step.accumulator.backward(TOKENS_BL)
        assert step.accumulator.setting == (4, False)
        assert torch.equal(gradient_of(step), right)


def test_bench_scaling_trains_on_a_card_as_on_the_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.scaling.training._PASS_ELEMENTS", 1)  # as with --full: one peer in a pass
    training = msgspec.structs.replace(TRAINING, inner_steps=1)
    found: list[torch.Tensor] = []
    for kind in ("cpu", "sim"):
        model = build(json.dumps(MODEL)).to(kind)
        first = flat(model.parameters())
        charter = msgspec.structs.replace(draft(len(first)), training=training)
        train_swarm(
            model, charter, Swarm(speeds=(1.0,) * 2, rounds=1, delay_steps=1), lambda _: repeat(TOKENS_BL.numpy())
        )
        train_data_parallel(model, training, 2, 1, lambda _: repeat(TOKENS_BL.numpy()))
        found.append(flat(model.parameters()) - first)
    assert distance(*found) < 0.05


@pytest.mark.parametrize("when", ["in a step", "at the start"])
def test_frozen_weights_go_to_nf4_if_16_bits_do_not_fit(when: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.models.lora.frozen.MOVE_PIECE_ELEMENTS", 2**13)
    tokens_BL = TOKENS_BL[:1]
    messages = list[str]()
    wanted = float(adapter_step_on(cpu(), AdapterLayout("nf4", "bf16", uses_checkpointing=True))(tokens_BL))
    leave(3_200_000 if when == "at the start" else None)
    step = adapter_step_on(CARD, AdapterLayout("bf16", "bf16", uses_checkpointing=True), said=messages)
    if when == "in a step":
        assert step.options.frozen is not None
        assert step.options.frozen.form == "bf16"
        step.make_states()
        leave(300_000)
    step.accumulator.report("")
    assert float(step(tokens_BL)) == pytest.approx(wanted, rel=1e-3)
    assert messages[-1].startswith("frozen weights in NF4, since bf16 does not fit")
    assert step.updater.pop_step_outcomes() == [True]
    assert len(step.inner.state) == 24


def test_one_card_needs_no_distributed_checkpoints() -> None:
    for name in ("trainer", "set_up", "token_training", "private_loop"):
        import_module(f"peers.training.{name}")
    assert "peers.training.state.sharded" not in sys.modules
