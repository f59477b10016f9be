"""`SwarmOptimizer`, the wrapper that connects a training loop to its node, tested against a fake node.

In *DiLoCo mode*, a round's update is the Shared Base minus the weights after some inner steps. In *gradient mode*, the
weights stay at the base, and the update is the mean gradient. A run may cut the weights into *fragments*, of which each
round averages one. Vectors of all weights end in `_N`, and those of a fragment in `_F`.

The node's messages are `Base` (train for a round), `Release` (the round is over without your update), `Finish` (send
your update now), `GoOn` (train on while you wait) and `Score` (evaluate these weights).
"""

import copy
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import AdamW, Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.parameters import shared_parameters
from swarm.errors import NetworkError
from swarm.node.training.messages import (
    Base,
    Finish,
    GoOn,
    Release,
    Released,
    Score,
    Scored,
    TrainerHello,
    UpdateMade,
)
from swarm.sovereignty.privacy import Receipt, Spent
from swarm.vector.flatten import named_parameters, scatter, schema, schema_digest
from swarm.vector.grid import Fragments, Grid
from swarm.vector.outer import AdamWRule, OuterStep
from tests.unit.diloco.fake_node import (
    BackgroundScript,
    FakeNode,
    apply_half_update,
    flatten_weights,
    rounds_in_background,
)

ROUND_STEPS = 3
DILOCO = Training(mode="diloco", inner_steps=ROUND_STEPS)
GRADIENT = Training(mode="gradient", inner_steps=ROUND_STEPS)
IN_BOTH_MODES = pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
LEARNING_RATE = 0.05
EXACT_STEP = 2.0**-5
"""A step that can be added up without rounding, even in bfloat16."""
PRIVACY_SPENT = Spent(
    unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0, steps=3, accountant="made up"
)


@dataclass
class FakeClock:
    now_s: float = 100.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """The clock by which the optimizer times its steps. It moves only when a test moves it."""
    clock = FakeClock()
    monkeypatch.setattr("swarm.diloco.pace.process_s", lambda: clock.now_s)
    return clock


def make_base(node: FakeNode, value: float) -> np.ndarray:
    return np.full(node.elements, value, np.float32)


def make_adamw(model: nn.Module) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)


def compute_loss(model: nn.Module, step: int) -> torch.Tensor:
    """Return the loss on a batch that depends only on the step's number."""
    batch = torch.randn(6, 4, generator=torch.Generator().manual_seed(step))
    return model(batch).square().mean()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, *, steps: int, first_step: int = 0) -> None:
    for step in range(first_step, first_step + steps):
        compute_loss(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def train_until_finished(model: nn.Module, optimizer: SwarmOptimizer) -> None:
    while not optimizer.is_finished:
        train(model, optimizer, steps=1)


def step_with_gradient(model: nn.Module, optimizer: SwarmOptimizer, gradient: float) -> None:
    """Make a step with this gradient in every weight. SGD with a rate of 1 subtracts exactly that."""
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, gradient)
    optimizer.step()


# --- what an update contains ------------------------------------------------------------------------------------------


def test_diloco_sends_base_minus_weights_and_continues_from_the_new_base(model: nn.Module, node: FakeNode) -> None:
    plain_model = copy.deepcopy(model)
    base_N = make_base(node, 0.1)

    with rounds_in_background(node, base_N, rounds=2, outer_step=apply_half_update) as updates:
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        np.testing.assert_array_equal(flatten_weights(model), base_N)
        assert optimizer.round == 1
        train(model, optimizer, steps=2 * ROUND_STEPS)

    assert optimizer.is_finished
    assert optimizer.final_round == 2
    hello, first_update, _ = node.received
    assert isinstance(hello, TrainerHello)
    assert hello.schema_digest == schema_digest(schema(named_parameters(model).items()))
    assert isinstance(first_update, UpdateMade)
    assert (first_update.round, first_update.steps, first_update.tokens) == (1, ROUND_STEPS, ROUND_STEPS)

    # A plain AdamW gives the same updates, if it keeps its moments while each new base is loaded into its model.
    plain_optimizer = make_adamw(plain_model)
    for index in range(2):
        scatter(base_N, named_parameters(plain_model))
        train(plain_model, plain_optimizer, steps=ROUND_STEPS, first_step=index * ROUND_STEPS)
        expected_N = base_N - flatten_weights(plain_model)
        np.testing.assert_array_equal(updates[index], expected_N)
        base_N = apply_half_update(base_N, expected_N, index + 1)
    np.testing.assert_array_equal(flatten_weights(model), base_N)


def test_gradient_mode_with_outer_adamw_is_adamw_on_mean_gradients(model: nn.Module, node: FakeNode) -> None:
    rounds = 4
    plain_model = copy.deepcopy(model)
    outer = AdamW(lr=0.02, weight_decay=0.1)
    rule = AdamWRule(lr=outer.lr, beta1=outer.beta1, beta2=outer.beta2, eps=outer.eps, weight_decay=outer.weight_decay)
    moments = (make_base(node, 0), make_base(node, 0))

    def outer_adamw(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
        next_base_N = base_N.copy()
        rule.step(next_base_N, moments, update_N, round_number)
        return next_base_N

    with rounds_in_background(node, flatten_weights(model), rounds=rounds, outer_step=outer_adamw):
        unused_inner = torch.optim.SGD(model.parameters(), lr=123.0)  # any step of it would ruin the result
        train(model, node.wrap(model, unused_inner, GRADIENT), steps=rounds * ROUND_STEPS)

    betas = (outer.beta1, outer.beta2)
    plain_optimizer = torch.optim.AdamW(
        plain_model.parameters(), lr=outer.lr, betas=betas, eps=outer.eps, weight_decay=outer.weight_decay
    )
    for index in range(rounds):
        losses = [compute_loss(plain_model, index * ROUND_STEPS + step) for step in range(ROUND_STEPS)]
        torch.stack(losses).mean().backward()
        plain_optimizer.step()
        plain_optimizer.zero_grad()
    np.testing.assert_allclose(flatten_weights(model), flatten_weights(plain_model), rtol=2e-5, atol=1e-6)


@pytest.mark.parametrize("keeps_steps", [False, True])
@pytest.mark.parametrize("steps_before_release", [0, 1, 2, ROUND_STEPS])
@IN_BOTH_MODES
def test_a_round_that_ends_at_any_moment_leads_to_the_next_base(
    model: nn.Module, node: FakeNode, training: Training, steps_before_release: int, keeps_steps: bool
) -> None:
    """Inner steps that are kept stay on top of the next base, and no step is in two updates."""
    new_base_N = make_base(node, 0.25)
    is_released_mid_round = steps_before_release < ROUND_STEPS
    release_is_due = threading.Event()
    release_is_sent = threading.Event()
    updates: list[np.ndarray] = []
    gradients: list[float] = []

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, make_base(node, 0.125))
        if is_released_mid_round:
            assert release_is_due.wait(timeout=60)
        else:
            updates.append(node.receive_update())
        node.send(Release())
        release_is_sent.set()
        assert node.receive() == Released()

        node.store_base(new_base_N)
        node.send(Base(2, keeps_steps=keeps_steps))
        updates.append(node.receive_update())
        node.stop(new_base_N, round_number=2)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=1.0), training)
        while not optimizer.is_finished:
            step = len(gradients)
            if is_released_mid_round and step == steps_before_release:
                release_is_due.set()
                assert release_is_sent.wait(timeout=60)
            gradients.append(2.0**-step)  # so that a sum shows which steps it contains
            step_with_gradient(model, optimizer, gradients[-1])

    if not is_released_mid_round:
        first_step_of_each_update = [0, ROUND_STEPS]
    elif keeps_steps:
        first_step_of_each_update = [0]
    else:
        first_step_of_each_update = [steps_before_release + 1]  # the trainer reads the release after one more step
    for update_N, first_step in zip(updates, first_step_of_each_update, strict=True):
        total = sum(gradients[first_step : first_step + ROUND_STEPS])
        expected = total / ROUND_STEPS if training is GRADIENT else total
        np.testing.assert_allclose(update_N, np.full_like(update_N, expected), rtol=1e-6)
    last_update = node.update_messages[-1]
    assert (last_update.round, last_update.steps) == (2, ROUND_STEPS)
    np.testing.assert_array_equal(flatten_weights(model), new_base_N)


@pytest.mark.parametrize("waits", [True, False])
def test_every_fragment_is_averaged_in_its_turn(model: nn.Module, node: FakeNode, waits: bool) -> None:
    rounds = 9
    training = Training(inner_steps=6, fragments=3, waits=waits)
    fragments = Fragments(Grid(node.elements, chunk_elements=4), training.fragments)
    base_N = make_base(node, 0)
    updates: list[np.ndarray] = []

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, base_N)
        for round_number in range(1, rounds + 1):
            fragment = fragments.of_round(round_number)
            updates.append(node.receive_update()[: fragments.grid(fragment).elements])
            for in_vector, _ in fragments.chunk_slices(fragment):
                base_N[in_vector] = round_number
            if round_number < rounds:
                node.store_base(base_N)
                node.send(Base(round_number + 1, keeps_steps=True))
        node.stop(base_N, rounds)

    with BackgroundScript(play_node):
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, training, chunk_elements=4)
        while not optimizer.is_finished:
            step_with_gradient(model, optimizer, EXACT_STEP)

    assert [message.round for message in node.update_messages] == list(range(1, rounds + 1))
    steps_by_round = [message.steps for message in node.update_messages]
    assert min(steps_by_round) >= training.inner_steps // training.fragments
    for round_number, update_F in enumerate(updates, start=1):
        # An update holds the steps since its fragment's last turn, which are those of up to three rounds.
        steps = sum(steps_by_round[:round_number][-training.fragments :])
        np.testing.assert_allclose(update_F, np.full_like(update_F, steps * EXACT_STEP), atol=1e-6)
    np.testing.assert_array_equal(flatten_weights(model), base_N)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_non_waiting_trainer_puts_every_step_in_exactly_one_update(
    model: nn.Module, node: FakeNode, dtype: torch.dtype
) -> None:
    """An update is due after two steps, but the node may answer only after every third, so bases arrive late."""
    model.to(dtype)
    training = Training(inner_steps=2, waits=False)
    bases = [make_base(node, value) for value in (1.0, 2.0, 4.0, 8.0)]
    may_send_base = threading.Semaphore(0)
    updates: list[np.ndarray] = []
    changes_without_new_base: list[float] = []

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, bases[0])
        for round_number, base_N in enumerate(bases[1:], start=2):
            updates.append(node.receive_update())
            assert may_send_base.acquire(timeout=60)
            node.store_base(base_N)
            node.send(Base(round_number, keeps_steps=True))
        updates.append(node.receive_update())
        node.stop(bases[-1], round_number=len(bases))

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=1.0), training)
        steps = 0
        while not optimizer.is_finished:
            weight_before = float(flatten_weights(model)[0])
            round_before = optimizer.round
            step_with_gradient(model, optimizer, EXACT_STEP)
            if optimizer.round == round_before and not optimizer.is_finished:
                changes_without_new_base.append(weight_before - float(flatten_weights(model)[0]))
            steps += 1
            if steps % 3 == 0:
                may_send_base.release()

    assert len(changes_without_new_base) > len(bases), "the trainer has not waited"
    assert set(changes_without_new_base) == {EXACT_STEP}, "no step was undone"
    assert len(node.update_messages) == len(bases)
    for message, update_N in zip(node.update_messages, updates, strict=True):
        assert message.steps >= training.inner_steps
        np.testing.assert_array_equal(update_N, np.full_like(update_N, message.steps * EXACT_STEP))


def test_a_fragment_that_is_asked_for_again_has_only_new_steps(model: nn.Module, node: FakeNode) -> None:
    """The node repeats a round after a failed secure sum. Here, a round is a single step of length 1."""
    steps_in_updates: list[float] = []

    def play_node() -> None:
        node.receive_hello()
        for round_number in (1, 1, 2):
            node.send(Base(round_number, keeps_steps=True))
            steps_in_updates.append(node.receive_update()[0])
        node.stop(make_base(node, 0), round_number=2)

    with BackgroundScript(play_node):
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        training = Training(inner_steps=2, fragments=2)
        optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, training, chunk_elements=4)
        while not optimizer.is_finished:
            step_with_gradient(model, optimizer, 1.0)

    assert steps_in_updates == [1, 1, 3], "the second fragment has kept all three steps"


def test_parameters_without_a_gradient_have_a_zero_update(model: nn.Module, node: FakeNode) -> None:
    first_layer = model[0]

    with rounds_in_background(node, flatten_weights(model), rounds=1) as updates:
        optimizer = node.wrap(model, make_adamw(model), GRADIENT)
        for step in range(ROUND_STEPS):
            compute_loss(model, step).backward()
            first_layer.zero_grad(set_to_none=True)
            optimizer.step()
            optimizer.zero_grad()
            assert all(parameter.grad is None for parameter in model.parameters())

    first_layer_size = flatten_weights(first_layer).size
    assert (updates[0][:first_layer_size] == 0).all()
    assert (updates[0][first_layer_size:] != 0).all()


def test_update_carries_the_reported_tokens_and_the_last_loss(model: nn.Module, node: FakeNode) -> None:
    with rounds_in_background(node, flatten_weights(model), rounds=1):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        for step, tokens in enumerate([100, 101, 102]):
            loss = compute_loss(model, step)
            loss.backward()
            optimizer.report(tokens=tokens, loss=loss.item())
            optimizer.step()

    (update,) = node.update_messages
    assert update.tokens == 100 + 101 + 102
    assert update.loss == pytest.approx(loss.item())


def test_no_update_leaves_before_the_loop_has_saved_its_position(model: nn.Module, node: FakeNode) -> None:
    events: list[str] = []
    send_to_node = node.trainer.send

    def record_and_send(message: object) -> None:
        events.append(type(message).__name__)
        send_to_node(message)

    with rounds_in_background(node, flatten_weights(model), rounds=2):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        optimizer.before_update = lambda: events.append("saved")
        node.trainer.send = record_and_send
        train(model, optimizer, steps=2 * ROUND_STEPS)

    assert [event for event in events if event != "Progress"] == ["saved", "UpdateMade"] * 2


# --- a node that stops, dies or does not fit --------------------------------------------------------------------------


def test_a_stop_between_steps_leaves_the_shared_base(model: nn.Module, node: FakeNode) -> None:
    final_N = make_base(node, 0.3)

    def play_node() -> None:
        node.receive_hello()
        node.send_base(5, make_base(node, 0))
        node.send(Release())
        assert node.receive() == Released()
        node.stop(final_N, round_number=4)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        train_until_finished(model, optimizer)

    assert optimizer.is_finished
    assert optimizer.final_round == 4
    np.testing.assert_array_equal(flatten_weights(model), final_N)


@pytest.mark.parametrize("dies_after", ["hello", "base", "update"])
def test_dead_node_raises_a_clear_network_error(model: nn.Module, node: FakeNode, dies_after: str) -> None:
    def play_node() -> None:
        node.receive_hello()
        if dies_after != "hello":
            node.send_base(1, make_base(node, 0))
        if dies_after == "update":
            node.receive_update()
        node.die()

    with pytest.raises(NetworkError, match="the node process has ended"), BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        train(model, optimizer, steps=1000)


def test_a_node_that_stops_and_ends_during_a_long_step_leaves_its_last_base(
    model: nn.Module, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After a long step, the trainer reports its progress to the dead node before it reads the node's last message.
    monkeypatch.setattr("swarm.diloco.pace._REPORT_EVERY_S", 0.0)
    final_N = make_base(node, 0.3)
    node.send_base(5, make_base(node, 0))
    optimizer = node.wrap(model, make_adamw(model), DILOCO)

    node.stop(final_N, round_number=4)
    node.die()
    train(model, optimizer, steps=1)

    assert optimizer.is_finished
    assert optimizer.final_round == 4
    np.testing.assert_array_equal(flatten_weights(model), final_N)


def test_wrong_sizes_are_noticed_before_anything_is_shared(node: FakeNode) -> None:
    smaller_model = nn.Linear(2, 2)
    node.send_base(1, make_base(node, 0))

    with pytest.raises(ValueError, match="elements"):
        node.wrap(smaller_model, make_adamw(smaller_model), DILOCO)


# --- PyTorch's tools work with the wrapper as with any optimizer ------------------------------------------------------


def test_a_scheduler_changes_the_inner_rate(model: nn.Module, node: FakeNode) -> None:
    inner = make_adamw(model)
    steps = 2 * ROUND_STEPS

    with rounds_in_background(node, flatten_weights(model), rounds=2):
        optimizer = node.wrap(model, inner, DILOCO)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)
        for step in range(steps):
            train(model, optimizer, steps=1, first_step=step)
            scheduler.step()

    assert inner.param_groups[0]["lr"] == pytest.approx(LEARNING_RATE * 0.5**steps)
    assert scheduler.get_last_lr() == [inner.param_groups[0]["lr"]]


def test_a_grad_scaler_unscales_and_skips_overflowing_steps(model: nn.Module, node: FakeNode) -> None:
    base_N = flatten_weights(model)
    plain_model = copy.deepcopy(model)
    train(plain_model, make_adamw(plain_model), steps=ROUND_STEPS)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)

    def make_scaled_step(optimizer: SwarmOptimizer, loss: torch.Tensor) -> None:
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    with rounds_in_background(node, base_N, rounds=1) as updates:
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        make_scaled_step(optimizer, compute_loss(model, step=0))
        make_scaled_step(optimizer, compute_loss(model, step=1) * float("inf"))
        make_scaled_step(optimizer, compute_loss(model, step=1))
        make_scaled_step(optimizer, compute_loss(model, step=2))

    assert scaler.get_scale() == 512.0, "the overflow has halved the scale"
    np.testing.assert_allclose(updates[0], base_N - flatten_weights(plain_model), rtol=1e-4, atol=1e-6)


def test_state_dict_round_trips(model: nn.Module, node: FakeNode) -> None:
    inner = make_adamw(model)

    with rounds_in_background(node, flatten_weights(model), rounds=1):
        optimizer = node.wrap(model, inner, DILOCO)
        train(model, optimizer, steps=2)
        saved = copy.deepcopy(optimizer.state_dict())
        assert saved["state"][0]["step"] == 2

        saved["param_groups"][0]["lr"] = 0.01
        optimizer.load_state_dict(saved)
        assert optimizer.param_groups is inner.param_groups
        assert optimizer.state is inner.state
        assert inner.param_groups[0]["lr"] == 0.01

        train(model, optimizer, steps=1, first_step=2)

    assert inner.state_dict()["state"][0]["step"] == 3


@IN_BOTH_MODES
def test_a_closure_is_called_and_its_loss_returned(model: nn.Module, node: FakeNode, training: Training) -> None:
    with rounds_in_background(node, flatten_weights(model), rounds=1) as updates:
        optimizer = node.wrap(model, make_adamw(model), training)

        def closure() -> float:
            optimizer.zero_grad()
            loss = compute_loss(model, step=0)
            loss.backward()
            return loss.item()

        losses = [optimizer.step(closure) for _ in range(ROUND_STEPS)]

    assert all(isinstance(loss, float) for loss in losses)
    has_improved = losses[-1] < losses[0]
    assert has_improved == (training is DILOCO), "in gradient mode, the weights do not change within a round"
    assert np.abs(updates[0]).max() > 0


def compile_last_layer(model: nn.Sequential) -> nn.Module:
    model[2] = torch.compile(model[2], backend="eager")
    return model


@pytest.mark.parametrize(
    "wrap_model",
    [
        pytest.param(lambda model: torch.compile(model, backend="eager"), id="compiled"),
        pytest.param(nn.DataParallel, id="parallel"),
        pytest.param(lambda model: torch.compile(nn.DataParallel(model), backend="eager"), id="both"),
        pytest.param(compile_last_layer, id="a compiled part"),
    ],
)
def test_wrapped_model_keeps_its_parameter_names_and_order(model: nn.Module, wrap_model: Callable) -> None:
    plain_parameters = named_parameters(model)

    shared = shared_parameters(wrap_model(model))

    assert list(shared) == list(plain_parameters)
    assert all(shared[name] is parameter for name, parameter in plain_parameters.items())


def test_submodule_named_module_keeps_its_name() -> None:
    """`DataParallel` adds a prefix of the same name, which is removed."""
    model = nn.ModuleDict({"module": nn.Linear(2, 1)})

    assert list(shared_parameters(model)) == ["module.bias", "module.weight"]


# --- rounds that last a given time, instead of a given number of steps ------------------------------------------------


def play_timed_rounds(node: FakeNode, *, rounds: int, round_s: float) -> None:
    node.receive_hello()
    for round_number in range(1, rounds + 1):
        node.store_base(0)
        node.send(Base(round_number, seconds=round_s))
        node.receive_update()
    node.stop(make_base(node, 0), rounds)


@IN_BOTH_MODES
@pytest.mark.parametrize(("step_s", "steps_in_10_s"), [(0.5, 20), (3.0, 3), (4.0, 2), (30.0, 1)])
def test_a_planned_round_ends_when_no_other_step_fits_whatever_the_charters_inner_steps(
    model: nn.Module, node: FakeNode, clock: FakeClock, training: Training, step_s: float, steps_in_10_s: int
) -> None:
    step_tokens = 40

    with BackgroundScript(lambda: play_timed_rounds(node, rounds=1, round_s=10.0)):
        optimizer = node.wrap(model, make_adamw(model), training)
        while not optimizer.is_finished:
            clock.now_s += step_s
            optimizer.report(tokens=step_tokens, loss=1.0)
            train(model, optimizer, steps=1)

    (update,) = node.update_messages
    assert update.steps == steps_in_10_s
    assert update.tokens == step_tokens * steps_in_10_s
    assert update.tokens_per_s == pytest.approx(step_tokens / step_s)
    assert update.step_s == pytest.approx(step_s)


def test_a_loop_that_cuts_its_last_step_to_what_is_left_wastes_less_than_its_smallest_step(
    model: nn.Module, node: FakeNode, clock: FakeClock
) -> None:
    """A sequence takes one second, so a round fits two and a half batches. The built-in trainer cuts them like this."""
    sequence_tokens = 10
    full_batch = 4
    batch_sizes: list[int] = []

    with BackgroundScript(lambda: play_timed_rounds(node, rounds=2, round_s=10.0)):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        optimizer.least_tokens = sequence_tokens
        while not optimizer.is_finished:
            sequences = full_batch
            if optimizer.tokens_left is not None:
                sequences = max(1, min(full_batch, optimizer.tokens_left // sequence_tokens))
            batch_sizes.append(sequences)
            clock.now_s += sequences
            optimizer.report(tokens=sequences * sequence_tokens, loss=1.0)
            train(model, optimizer, steps=1)

    assert batch_sizes == [4, 4, 2, 4, 4, 2]
    assert node.tokens == [10 * sequence_tokens] * 2


def test_timed_round_has_less_time_left_if_its_base_arrived_mid_step(
    model: nn.Module, node: FakeNode, clock: FakeClock
) -> None:
    """A step takes 4 s. The second base comes 1 s into a step, and is due 9 s later: one more step fits, not two."""
    node.send(Base(1, seconds=5.0, since_s=clock.now_s))
    optimizer = node.wrap(model, make_adamw(model), Training(waits=False, round_seconds=10.0))
    optimizer.least_tokens = 1

    for step in range(3):
        if step == 1:
            node.send(Base(2, seconds=9.0, keeps_steps=True, tokens=120, since_s=clock.now_s + 1))
        assert optimizer.tokens_left is None, "no batch is cut"
        clock.now_s += 4.0
        optimizer.report(tokens=40, loss=1.0)
        train(model, optimizer, steps=1)

    node.receive_hello()
    node.receive_update()
    node.receive_update()
    assert [update.round for update in node.update_messages] == [1, 2]
    assert [update.steps for update in node.update_messages] == [1, 2]
    assert [round(update.step_s) for update in node.update_messages] == [4, 4]
    assert optimizer.steps == 0, "no step is left over"
    # The run made 120 tokens while this peer made 40, so its 80 further tokens are estimated to count threefold.
    assert optimizer.tokens_of_run == 120 + 3 * 80


@pytest.mark.parametrize(("delay_steps", "lag"), [(1, 4.0), (2, 4.0), (4, 2.0), (8, 1.0)])
def test_earlier_results_leave_more_inner_momentum(
    model: nn.Module, node: FakeNode, delay_steps: int, lag: float
) -> None:
    outer_step = OuterStep(max_inner_lag=1.0)
    node.send(Base(1, outer_step=outer_step))
    optimizer = node.wrap(model, make_adamw(model), Training(inner_steps=8, waits=False))
    (group,) = optimizer.param_groups
    train(model, optimizer, steps=8 + delay_steps - 1)
    assert group["betas"][0] == 0.5, "no delay is known yet"

    node.send(Base(2, keeps_steps=True, outer_step=outer_step))
    train(model, optimizer, steps=2)

    assert group["betas"][0] == pytest.approx(lag / (1 + lag))


def test_trainer_sends_its_steps_so_far_when_the_node_asks(model: nn.Module, node: FakeNode) -> None:
    def play_node() -> None:
        node.receive_hello()
        node.store_base(0)
        node.send(Base(1, seconds=3600.0))
        node.send(Finish(1))
        node.receive_update()
        node.send(Finish(1))  # a request that arrives after the update must do no harm
        node.stop(make_base(node, 0), round_number=1)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        train_until_finished(model, optimizer)

    assert node.update_messages[-1].steps >= 1
    assert optimizer.is_finished


@pytest.mark.parametrize(("is_private", "expected_steps"), [(False, 0), (True, 1)])
def test_a_private_loop_makes_a_step_even_if_it_gets_no_time(
    model: nn.Module, node: FakeNode, is_private: bool, expected_steps: int
) -> None:
    """Under differential privacy, each update has a receipt, and one for no steps would mean a spent budget."""

    def play_node() -> None:
        node.receive_hello()
        for message in (Base(1), Base(2, seconds=0.0)):
            node.store_base(0)
            node.send(message)
            node.receive_update()
        node.stop(make_base(node, 0), round_number=2)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        if is_private:
            optimizer.receipt = partial(Receipt, PRIVACY_SPENT)
        train_until_finished(model, optimizer)

    last_update = node.update_messages[-1]
    assert (last_update.round, last_update.steps) == (2, expected_steps)


# --- scoring a base on held-out data ----------------------------------------------------------------------------------


def test_a_waiting_trainer_scores_a_base_and_keeps_its_own_weights(model: nn.Module, node: FakeNode) -> None:
    base_N = make_base(node, 0.1)
    losses = iter([0.25, float("nan"), 0.5])
    scored_weights: list[float] = []
    answers: list[object] = []
    updates: list[np.ndarray] = []

    def score(model: nn.Module) -> float:
        scored_weights.append(float(flatten_weights(model).mean()))
        return next(losses)

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, base_N)
        updates.append(node.receive_update())
        for request_number in (1, 2, 3):
            node.store_base(0.2)
            node.send(Score(request_number))
            answers.append(node.receive())
        node.send_base(2, base_N)
        updates.append(node.receive_update())
        node.stop(base_N, round_number=1)

    with BackgroundScript(play_node):
        training = Training(mode="diloco", inner_steps=1, inner_lr=1e-9)
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), training)
        optimizer.score_with = score
        train(model, optimizer, steps=2)

    assert answers == [Scored(1, 0.25), Scored(2, None, has_diverged=True), Scored(3, 0.5)]
    assert scored_weights == pytest.approx([0.2] * 3)
    assert updates[0].tobytes() == updates[1].tobytes(), "scoring has not affected the next update"


@IN_BOTH_MODES
def test_trainer_told_to_continue_trains_for_the_next_round_and_scores_between_steps(
    model: nn.Module, node: FakeNode, training: Training
) -> None:
    base_N = make_base(node, 0.1)
    has_trained_on = threading.Event()
    updates: list[np.ndarray] = []
    weights_after_steps: list[np.ndarray] = []

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, base_N)
        updates.append(node.receive_update())
        node.send(GoOn())

        has_trained_on.wait(timeout=30)
        node.store_base(7.0)
        node.send(Score(1))
        assert node.receive() == Scored(1, 0.25)
        # Neither the further steps nor the scoring have touched the update in shared memory.
        assert node.shared.update_F[:].tobytes() == updates[0].tobytes()

        node.store_base(base_N)
        node.send(Base(2, keeps_steps=True))
        updates.append(node.receive_update())
        node.stop(base_N, round_number=1)

    inner = torch.optim.SGD(model.parameters(), lr=0.5)
    inner.register_step_post_hook(lambda *_: weights_after_steps.append(flatten_weights(model)))
    with BackgroundScript(play_node):
        optimizer = node.wrap(model, inner, training)
        optimizer.score_with = lambda model: 0.25
        train(model, optimizer, steps=3 * ROUND_STEPS + 1)
        has_trained_on.set()
        train_until_finished(model, optimizer)

    first, second = node.update_messages
    assert first.steps == ROUND_STEPS
    assert second.steps > 2 * ROUND_STEPS
    assert node.tokens == [first.steps, second.steps]
    assert updates[1].any()
    if training is DILOCO:
        # The second update begins at the weights where the first one ended.
        end_of_round_N = weights_after_steps[ROUND_STEPS - 1]
        np.testing.assert_array_equal(updates[0], base_N - end_of_round_N)
        np.testing.assert_allclose(updates[1], end_of_round_N - weights_after_steps[-1], atol=1e-7)


def test_scoring_keeps_its_copy_of_the_weights_on_the_cpu(
    model: nn.Module, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    base_N = make_base(node, 0.1)
    real_to = torch.Tensor.to
    copy_destinations = []

    def record_copies(tensor: torch.Tensor, *args: object, **options: object) -> torch.Tensor:
        if options.get("copy"):
            copy_destinations.append(args)
        return real_to(tensor, *args, **options)

    def run_out_of_memory(*_: object) -> torch.Tensor:
        raise torch.OutOfMemoryError("no room beside the model")

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, base_N)
        node.receive_update()
        monkeypatch.setattr(torch.Tensor, "to", record_copies)
        monkeypatch.setattr(torch.Tensor, "clone", run_out_of_memory)
        node.send(Score(7))
        assert node.receive() == Scored(7, 0.5)
        monkeypatch.undo()
        node.stop(base_N, round_number=1)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), DILOCO)
        optimizer.score_with = lambda model: 0.5
        train(model, optimizer, steps=ROUND_STEPS)

    assert set(copy_destinations) == {("cpu",)}


def test_a_trainer_without_held_out_data_reports_no_score(model: nn.Module, node: FakeNode) -> None:
    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, make_base(node, 0))
        node.receive_update()
        node.send(Score(7))
        assert node.receive() == Scored(7, None)
        node.stop(make_base(node, 0), round_number=1)

    with BackgroundScript(play_node):
        train(model, node.wrap(model, make_adamw(model), DILOCO), steps=ROUND_STEPS)


@pytest.mark.parametrize(("fragments", "expected_rounds"), [(1, [1, 2, 4, 5, 8, 9]), (3, [1, 4, 8, 9])])
def test_a_slow_trainer_scores_each_pass_and_the_final_model(
    model: nn.Module, node: FakeNode, fragments: int, expected_rounds: list[int]
) -> None:
    """A *pass* has one round for each fragment. This trainer is so slow that it misses rounds 3, 6 and 7."""
    node.send_base(1, make_base(node, 1))  # each base's weights equal its round's number
    training = Training(inner_steps=6, fragments=fragments, waits=False, round_seconds=1.0)
    optimizer = SwarmOptimizer(model, make_adamw(model), node.trainer, node.shared, training, chunk_elements=8)
    scored_rounds: list[int] = []

    def score_if_due() -> None:
        weights_N = optimizer.evaluate_base(flatten_weights)
        if weights_N is not None:
            assert (weights_N == optimizer.round).all(), "the base is scored without the steps on top of it"
            scored_rounds.append(optimizer.round)

    optimizer.at_final_base = score_if_due
    for round_number in (2, 4, 5, 8, 9):
        score_if_due()
        node.store_base(round_number)
        node.send(Base(round_number, seconds=0.0, keeps_steps=True, is_final=round_number == 9))
        train(model, optimizer, steps=1)

    assert scored_rounds == expected_rounds


def test_a_trainer_that_starts_at_the_final_model_can_score_before_its_update(model: nn.Module, node: FakeNode) -> None:
    node.store_base(9)
    node.send(Base(9, seconds=0.0, is_final=True))
    training = Training(inner_steps=6, waits=False, round_seconds=1.0)
    optimizer = SwarmOptimizer(model, make_adamw(model), node.trainer, node.shared, training, chunk_elements=8)
    events: list[str] = []
    optimizer.before_update = lambda: events.append("update")

    optimizer.evaluate_base(lambda _: events.append("score"))
    train(model, optimizer, steps=1)

    assert events == ["score", "update"]


# --- a trainer that sits out, which means that it follows the run with empty updates ----------------------------------


def test_sitting_out_trainer_makes_no_step_but_follows_the_bases(model: nn.Module, node: FakeNode) -> None:
    base_N = make_base(node, 0.1)

    def add_one(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
        return base_N + 1

    with rounds_in_background(node, base_N, rounds=2, outer_step=add_one):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        optimizer.receipt = partial(Receipt, PRIVACY_SPENT)
        train(model, optimizer, steps=ROUND_STEPS)
        assert optimizer.round == 2
        optimizer.sit_out()
        assert optimizer.is_finished

    trained, sat_out = node.update_messages
    assert (trained.steps, trained.receipt) == (ROUND_STEPS, Receipt(PRIVACY_SPENT, ROUND_STEPS))
    assert (sat_out.steps, sat_out.receipt) == (0, Receipt(PRIVACY_SPENT, 0))
    np.testing.assert_array_equal(flatten_weights(model), base_N + 2)


def test_sitting_out_trainer_waits_for_the_next_base_after_its_update(model: nn.Module, node: FakeNode) -> None:
    base_N = make_base(node, 0.1)

    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, base_N)
        node.receive_update()
        node.send(GoOn())
        node.send(Score(1))
        assert node.receive() == Scored(1, None), "no second update comes before this answer"
        node.send_base(2, base_N)
        node.receive_update()
        node.stop(base_N, round_number=1)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        while not optimizer.is_finished:
            optimizer.sit_out()


@pytest.mark.parametrize(("message", "answer_type"), [(Finish(1), UpdateMade), (Release(), Released)])
def test_sitting_out_trainer_still_answers_finish_and_release(
    model: nn.Module, node: FakeNode, message: Finish | Release, answer_type: type
) -> None:
    base_N = make_base(node, 0.1)

    def play_node() -> None:
        node.receive_hello()
        node.store_base(base_N)
        node.send(Base(1, seconds=3600.0))  # the answer must come long before this round would end
        node.send(message)
        assert isinstance(node.receive(), answer_type)
        node.stop(base_N, round_number=1)

    with BackgroundScript(play_node):
        optimizer = node.wrap(model, make_adamw(model), DILOCO)
        while not optimizer.is_finished:
            optimizer.sit_out()

    assert optimizer.is_finished


def test_rest_counts_for_neither_pace_nor_speed(
    model: nn.Module, node: FakeNode, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.send_base(1, make_base(node, 0.1))
    optimizer = node.wrap(model, make_adamw(model), Training(mode="diloco", inner_steps=ROUND_STEPS, waits=False))
    receive = node.trainer.receive

    def wake_after_a_day() -> object:
        message = receive()
        if isinstance(message, Base):
            clock.now_s += 86_400
        return message

    monkeypatch.setattr(node.trainer, "receive", wake_after_a_day)
    node.send(Release())
    node.send(Base(2, keeps_steps=True))
    for _ in range(ROUND_STEPS):
        clock.now_s += 1
        train(model, optimizer, steps=1)

    node.receive_hello()
    assert node.receive() == Released()
    node.receive_update()
    (update,) = node.update_messages
    assert (update.step_s, update.tokens_per_s) == pytest.approx((1, 1))
