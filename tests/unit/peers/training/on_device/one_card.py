"""The trainer on one simulated card, whose memory a game takes and gives back. `test_on_device.py` runs this file.

When memory runs short, the trainer first shrinks its *setting*: the size of a micro-batch, and whether activation
checkpointing is on. If nothing fits, it waits. Extras such as scoring are left out instead of being waited for.
"""

import gc
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib import import_module
from itertools import repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from simulated_device import kernels
from simulated_device.driver import DRIVER

from benchmarks.home.charters import draft
from benchmarks.scaling.training import Swarm, train_data_parallel, train_swarm
from peers.machine.accelerator import Device, Precision, cpu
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
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL_CONFIG,
    TOKENS_BL,
    TRAINING,
    end_game,
    end_game_while_waiting,
    fail_allocation,
    first_moments_of,
    flatten_on_cpu,
    gradient_of,
    make_adapter_step,
    make_step,
    measure_peak_bytes,
    record_allocations,
    set_game_memory,
    start_game,
    weights_of,
)

CARD = probe()
FLOAT32 = StepOptions(precision="fp32")
BASE_N = flatten_weights(build(json.dumps(MODEL_CONFIG)))
TEXT = bytes(range(256)) * 8
LENGTH = TRAINING.sequence_length
FASTEST_SETTING = (TRAINING.batch_size, False)
SMALLEST_SETTING = (1, True)


@pytest.fixture(autouse=True)
def free_card_afterwards(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("peers.training.attempts.POLL_INTERVAL_S", 0.01)
    gc.freeze()  # speeds up the garbage collection after each failed attempt
    yield
    end_game()
    DRIVER.fraction = 1.0  # lifts the limit that `keep_within_free` sets


@pytest.fixture
def without_float64(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the card refuse float64, as Apple's GPUs do."""
    monkeypatch.setattr(DRIVER, "machine", replace(DRIVER.machine, cards=[replace(DRIVER.card, has_float64=False)]))


class ConstantFeed:
    def take(self, sequences: int) -> torch.Tensor:
        return TOKENS_BL


def run_training_loop(
    step: InnerStep, folder: Path, node_script: Callable[[FakeNode], object], vote_scorer: Any = None
) -> None:
    """Run the trainer's real loop, while a thread plays its node with the script."""
    node = FakeNode(BASE_N.size)

    def play_node() -> None:
        try:
            node_script(node)
        except BaseException:
            node.die()  # so that the trainer does not wait for a script that has failed
            raise

    with BackgroundScript(play_node):
        try:
            saved_state = InnerState(folder, step.model, step.inner, digest="")
            optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, step.training)
            optimizer.score_pieces_with = vote_scorer
            run_inner_loop(optimizer, step, ConstantFeed(), node.trainer, saved_state)
        finally:
            node._trainer_socket.close()
    node.close()


def allocate_on_card(size_bytes: int) -> None:
    """Allocate memory and free it at once, which leaves it in torch's cache."""
    torch.empty(size_bytes, dtype=torch.uint8, device="sim")


@pytest.mark.parametrize("changes", [{}, {"recipe": Recipe()}, {"mode": "gradient"}], ids=str)
def test_updates_are_those_of_the_cpu(changes: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> None:
    training = msgspec.structs.replace(TRAINING, **changes)

    def updates_on(device: Device) -> list[np.ndarray]:
        updates: list[np.ndarray] = []

        def play_two_rounds(node: FakeNode) -> None:
            updates.extend(play_rounds(node, BASE_N, 2, lambda base_N, update_N, _: base_N - update_N))

        run_training_loop(make_step(device, FLOAT32, training), tmp_path_factory.mktemp("state"), play_two_rounds)
        return updates

    for expected_N, update_N in zip(updates_on(cpu()), updates_on(CARD), strict=True):
        assert relative_error(torch.from_numpy(update_N), torch.from_numpy(expected_N)) < 1e-4


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_matrix_products_use_the_chosen_precision(precision: Precision, dtype: torch.dtype) -> None:
    in_float32 = make_step(CARD, FLOAT32)
    step = make_step(CARD, StepOptions(precision=precision))
    in_float32(TOKENS_BL)
    kernels.PRODUCTS.clear()  # the dtypes in which the card has multiplied matrices

    step(TOKENS_BL)

    assert dtype in kernels.PRODUCTS
    assert relative_error(gradient_of(step), gradient_of(in_float32)) < 0.02


def test_a_batch_that_overflows_fp16_is_repeated_with_a_smaller_scale() -> None:
    step = make_step(CARD, StepOptions(precision="fp16"))
    scaler = step.accumulator.scaler
    overflowing_scale = 2.0**24
    scaler.load_state_dict(scaler.state_dict() | {"scale": overflowing_scale})
    weights_before = weights_of(step)

    step(TOKENS_BL)

    assert scaler.get_scale() < overflowing_scale
    assert step.updater.pop_step_outcomes() == [True], "one step was made, and none skipped"
    assert 0 < relative_error(weights_of(step), weights_before) < 0.1


def test_passes_shrink_beside_a_game_and_grow_after_it() -> None:
    reports: list[str] = []
    step = make_step(CARD, FLOAT32, reports=reports)
    one_sequence_bytes = measure_peak_bytes(lambda: step.accumulator.backward(TOKENS_BL[:1]))
    step.accumulator.backward(TOKENS_BL)
    expected_gradient = gradient_of(step)
    step.model.zero_grad()

    # Now even one sequence fits only with checkpointing.
    start_game(leaving_bytes=one_sequence_bytes - 1)
    step.accumulator.backward(TOKENS_BL)
    assert step.accumulator.setting == SMALLEST_SETTING
    assert relative_error(gradient_of(step), expected_gradient) < 1e-5

    keep_within_free(CARD)  # the trainer's loop sets this limit, which must not prevent growing again
    end_game()
    step.accumulator.backward(TOKENS_BL)
    assert step.accumulator.setting == FASTEST_SETTING
    assert reports[-1] == "4: other programs have given memory back"


@pytest.mark.usefixtures("without_float64")
def test_a_trainer_waits_while_a_game_fills_the_card_and_follows_its_node(tmp_path: Path) -> None:
    step = make_step(CARD)

    def begin_round_on_full_card(node: FakeNode, round_number: int) -> None:
        start_game(leaving_bytes=0)
        node.send_base(round_number, BASE_N)
        warning = node.receive()
        assert isinstance(warning, Warned)
        assert "waits: one sequence of 64 tokens does not fit" in warning.text
        assert "other programs hold" in warning.text

    def node_script(node: FakeNode) -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, BASE_N)
        node.receive_update()

        # Round 2 goes by without this peer, whose trainer still answers.
        begin_round_on_full_card(node, 2)
        node.send(Release())
        assert isinstance(node.receive(), Released)

        # The game ends in round 3.
        node.send_base(3, BASE_N)
        end_game()
        assert node.receive() == Warned("Simulated GPU has memory again: the trainer continues", holds_up=True)
        assert node.receive_update().any()
        assert node.received[-1].round == 3
        assert step.accumulator.setting == FASTEST_SETTING

        # The run ends during another game.
        begin_round_on_full_card(node, 4)
        node.stop(2 * BASE_N, round_number=3)

    run_training_loop(step, tmp_path, node_script)

    np.testing.assert_array_equal(flatten_weights(step.model), 2 * BASE_N, "a base is loaded without any free memory")


def test_step_that_does_not_fit_an_idle_card_is_refused() -> None:
    step = make_step(CARD)
    warnings: list[str] = []
    waiter = MemoryWaiter(CARD, ALONE, warnings.append)
    huge_sequence_BL = torch.zeros(1, DRIVER.card.memory_bytes // 256, dtype=torch.int64)

    with pytest.raises(NoMemoryError, match=r"one sequence of \d+ tokens does not fit .* a larger device"):
        waiter.retry_until_fits(lambda: step(huge_sequence_BL), idle=lambda _: pytest.fail("it waits"))

    assert not warnings


def test_the_set_up_waits_for_memory_too() -> None:
    warnings: list[str] = []
    start_game(leaving_bytes=0)
    assert start_devices("sim", ALONE) is None

    waiter = MemoryWaiter(CARD, ALONE, warnings.append)
    step = waiter.retry_until_fits(lambda: make_step(CARD), idle=end_game_while_waiting)

    assert "the model does not fit" in warnings[0]
    assert step is not None
    assert step(TOKENS_BL).isfinite()


@pytest.mark.parametrize(
    "recipe", [Recipe(), TRAINING.recipe, Recipe(optimizer="muon")], ids=["adamw", "adamw with clipping", "muon"]
)
def test_training_continues_after_the_optimizer_ran_out_of_memory(recipe: Recipe) -> None:
    step = make_step(CARD, StepOptions(precision="fp16"), msgspec.structs.replace(TRAINING, recipe=recipe))
    first_loss = float(step(TOKENS_BL))
    loss = step.accumulator.backward(TOKENS_BL)
    with record_allocations() as allocations:
        step.updater.step(loss)

    # The optimizer fails at its first, its middle and its last allocation.
    for index in (0, len(allocations) // 2, len(allocations) - 1):
        loss = step.accumulator.backward(TOKENS_BL)
        with fail_allocation(index), pytest.raises(NoMemoryError, match="the optimizer's step"):
            step.updater.step(loss)

    assert float(step(TOKENS_BL)) < first_loss
    assert step.updater.pop_step_outcomes() == [True] * 3, "only the steps that succeeded count"


def test_saved_optimizer_state_is_loaded_without_any_free_memory(tmp_path: Path) -> None:
    step = make_step(CARD)
    restarted = make_step(CARD)
    step(TOKENS_BL)
    assert not InnerState(tmp_path, step.model, step.inner, digest="").save_if_due(round_number=1, steps=1)
    restarted.updater.make_states()
    start_game(leaving_bytes=0)

    loaded_state = InnerState(tmp_path, restarted.model, restarted.inner, digest="")

    assert "resumes from round 1" in loaded_state.start_message
    assert torch.equal(first_moments_of(restarted), first_moments_of(step))


@pytest.mark.usefixtures("without_float64")
def test_the_held_out_loss_takes_less_memory_or_is_left_out() -> None:
    step = make_step(CARD, FLOAT32)
    warnings: list[str] = []
    one_sequence_bytes = measure_peak_bytes(lambda: HeldOutText(TOKENS_BL[:1].numpy(), step).nats_of(step.model))
    held_out = HeldOutText(TOKENS_BL.numpy(), step, warnings.append)
    expected_loss = float(held_out.nats_of(step.model).sum())

    # One sequence at a time fits, but only once the last step's gradients are freed.
    step.accumulator.backward(TOKENS_BL)
    start_game(leaving_bytes=one_sequence_bytes - 1000)
    assert float(held_out.nats_of(step.model).sum()) == pytest.approx(expected_loss)
    assert not warnings

    # With no memory at all, there is no loss, and only the first time is reported.
    start_game(leaving_bytes=0)
    assert held_out.nats_of(step.model) is None
    assert held_out.nats_of(step.model) is None
    assert len(warnings) == 1
    assert warnings[0].startswith("no held-out loss is shown while")
    assert step.model.training


@pytest.mark.usefixtures("without_float64")
def test_a_quality_vote_takes_less_memory_or_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For a quality vote, the node asks the trainer to score a base on pieces of the peer's own text."""
    monkeypatch.setattr("peers.models.scoring.MAX_PIECES", 4)
    text = TEXT[: 8 * LENGTH]  # two windows in each piece
    step = make_step(CARD)
    warnings: list[str] = []
    reading = Reading(folder=None, tokenizer=None, boundary=0)
    small_scorer = reading.piecewise_scorer(TEXT[: 2 * LENGTH], window=LENGTH, max_windows=1)
    one_window_bytes = measure_peak_bytes(lambda: small_scorer(step.model))

    def node_script(node: FakeNode) -> None:
        def ask_for_score(number: int) -> Any:
            node.send(Score(number))
            return node.receive()

        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, BASE_N)
        node.receive_update()

        end_game()
        on_free_card = ask_for_score(0)
        assert len(on_free_card.pieces) == 4

        start_game(leaving_bytes=one_window_bytes)
        assert ask_for_score(1).pieces == pytest.approx(on_free_card.pieces)

        start_game(leaving_bytes=0)
        assert ask_for_score(2) == Scored(number=2, loss=None)
        node.stop(BASE_N, round_number=1)

    run_training_loop(step, tmp_path, node_script, make_vote_scorer(reading, text, LENGTH, ALONE, warnings.append))

    assert len(warnings) == 1
    assert warnings[0].startswith("this peer casts no quality votes while")


@pytest.mark.usefixtures("without_float64")
def test_private_steps_take_less_memory_and_waiting_costs_no_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under differential privacy, every step that has drawn its examples is charged to the peer's account."""
    # Counting steps needs no Opacus, whose import takes seconds.
    monkeypatch.setitem(sys.modules, "opacus", SimpleNamespace(__version__="unused"))
    (tmp_path / "a.txt").write_bytes(TEXT * 20)
    model: Any = build(json.dumps(MODEL_CONFIG)).to("sim").train()
    # With next to no noise and always the same examples, every step has the same gradient.
    budget = Budget(unit="sequence", epsilon=8.0, delta=1e-6, noise_multiplier=1e-6, max_grad_norm=1.0)
    account = Account(tmp_path / ACCOUNT)
    examples = find_examples([tmp_path / "a.txt"], "sequence", LENGTH)
    steps = PrivateSteps(model, examples, Training(batch_size=4, sequence_length=LENGTH), budget, account, CARD)
    steps._sampler.draw = TOKENS_BL.numpy

    def gradient() -> torch.Tensor:
        return flatten_on_cpu(parameter.grad for parameter in model.parameters())

    steps.rehearse()
    with record_allocations() as allocations:
        steps.gradient()
    expected_gradient = gradient()

    # A step that fails in its first or third example continues with checkpointing, and is charged only once.
    for share_of_step in (0.2, 0.7):
        model.activation_checkpointing_disable()
        with fail_allocation(int(share_of_step * len(allocations))):
            steps.gradient()
        assert relative_error(gradient(), expected_gradient) < 1e-3
    assert steps.uses_checkpointing
    assert account.steps == 3

    # Of three attempts on a full card, only one is charged.
    start_game(leaving_bytes=0)
    for _ in range(3):
        with pytest.raises(NoMemoryError, match="a private step"):
            steps.gradient()
    assert account.steps == 4

    end_game()
    steps.gradient()
    assert account.steps == 5
    assert relative_error(gradient(), expected_gradient) < 1e-3


def test_torch_is_limited_to_the_memory_that_is_free() -> None:
    start_game(leaving_bytes=CARD.memory_bytes // 4)

    keep_within_free(CARD)

    # The driver would now give more, as that of WSL2 always does, so only torch's own limit can refuse.
    end_game()
    allocate_on_card(CARD.memory_bytes // 5)
    with pytest.raises(torch.OutOfMemoryError):
        allocate_on_card(CARD.memory_bytes // 3)


def test_the_cache_is_given_back_when_another_program_takes_the_headroom() -> None:
    """The *headroom* is memory that the trainer leaves to other programs, here a tenth of the card."""
    card = replace(CARD, headroom_bytes=CARD.memory_bytes // 10)

    # Torch may fill 85 % of the card, but not 95 %, and keeps that as its cache.
    keep_within_free(card)
    with pytest.raises(torch.OutOfMemoryError):
        allocate_on_card(CARD.memory_bytes * 95 // 100 - DRIVER.used_bytes)
    allocate_on_card(CARD.memory_bytes * 85 // 100 - DRIVER.used_bytes)
    keep_within_free(card)
    assert DRIVER.reserved_bytes > 0.8 * CARD.memory_bytes

    set_game_memory(card.headroom_bytes)
    keep_within_free(card)
    assert DRIVER.reserved_bytes == DRIVER.used_bytes


def test_one_unlucky_allocation_does_not_shrink_the_micro_batch() -> None:
    step = make_step(CARD, FLOAT32)
    step.accumulator.backward(TOKENS_BL)
    expected_gradient = gradient_of(step)

    for early_or_late_index in (5, 150):
        with fail_allocation(early_or_late_index):
            step.accumulator.backward(TOKENS_BL)

        assert step.accumulator.setting == FASTEST_SETTING
        assert torch.equal(gradient_of(step), expected_gradient)


def test_a_failed_backward_pass_has_freed_its_activations_before_the_retry() -> None:
    """Autograd's own thread frees them, in a race with the retry. One pass would therefore show little."""
    step = make_step(CARD)
    step.accumulator.setting = (TRAINING.batch_size, True)  # with checkpointing, the error's traceback holds them
    with record_allocations() as allocations:
        step.accumulator.backward(TOKENS_BL)
    first_of_backward = allocations.index("autograd")

    used_bytes: set[int] = set()
    for index in range(first_of_backward, first_of_backward + 100, 3):
        with fail_allocation(index):
            assert step.accumulator.attempt(TOKENS_BL) is not None
        used_bytes.add(DRIVER.used_bytes)

    assert len(used_bytes) == 1


def test_bench_scaling_trains_on_a_card_as_on_the_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    """`tapestry bench scaling` compares a simulated swarm with data-parallel training. This runs both, briefly."""
    monkeypatch.setattr("benchmarks.scaling.training._PASS_ELEMENTS", 1)  # one peer in each pass, as with --full
    training = msgspec.structs.replace(TRAINING, inner_steps=1)
    swarm = Swarm(speeds=(1.0, 1.0), rounds=1, delay_steps=1)

    def same_batches(_: object) -> Iterator[np.ndarray]:
        return repeat(TOKENS_BL.numpy())

    def change_of_weights_on(device: str) -> torch.Tensor:
        model = build(json.dumps(MODEL_CONFIG)).to(device)
        initial_N = flatten_on_cpu(model.parameters())
        charter = msgspec.structs.replace(draft(len(initial_N)), training=training)
        train_swarm(model, charter, swarm, same_batches)
        train_data_parallel(model, training, replicas=2, steps=1, batches=same_batches)
        return flatten_on_cpu(model.parameters()) - initial_N

    assert relative_error(change_of_weights_on("cpu"), change_of_weights_on("sim")) < 0.05


@pytest.fixture(scope="module")
def nf4_loss_on_cpu() -> float:
    step = make_adapter_step(cpu(), AdapterLayout("nf4", "bf16", uses_checkpointing=True))
    return float(step(TOKENS_BL[:1]))


@pytest.mark.parametrize("when", ["in a step", "at the start"])
def test_frozen_weights_go_to_nf4_if_16_bits_do_not_fit(
    when: str, nf4_loss_on_cpu: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An adapter's trainer then quantises the frozen weights, which take about 3 MB here, to four bits."""
    monkeypatch.setattr("peers.models.lora.frozen.MOVE_PIECE_ELEMENTS", 2**13)
    reports: list[str] = []
    bf16_layout = AdapterLayout("bf16", "bf16", uses_checkpointing=True)

    if when == "at the start":
        start_game(leaving_bytes=3_200_000)
        step = make_adapter_step(CARD, bf16_layout, reports=reports)
    else:
        end_game()
        step = make_adapter_step(CARD, bf16_layout, reports=reports)
        assert step.options.frozen is not None
        assert step.options.frozen.form == "bf16"
        step.make_states()
        start_game(leaving_bytes=300_000)
    step.accumulator.report("")  # as the trainer does after its set-up

    loss = float(step(TOKENS_BL[:1]))

    assert loss == pytest.approx(nf4_loss_on_cpu, rel=1e-3)
    assert reports[-1].startswith("frozen weights in NF4, since bf16 does not fit")
    assert step.updater.pop_step_outcomes() == [True]
    assert len(step.inner.state) == 6 * 2 * 2, "six layers, each with two targets of two matrices"


def test_one_card_needs_no_distributed_checkpoints() -> None:
    for name in ("trainer", "set_up", "token_training", "private_loop"):
        import_module(f"peers.training.{name}")

    assert "peers.training.state.sharded" not in sys.modules
