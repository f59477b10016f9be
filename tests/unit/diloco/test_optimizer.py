"""`SwarmOptimizer` against a fake node: DiLoCo and gradient mode, and unusual training loops."""

import copy
import threading
from collections.abc import Callable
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
from swarm.vector.outer import AdamWRule
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds

SPENT = Spent("sequence", 1.0, 1e-6, 1.0, 1.0, 3, "made up")
DILOCO = Training(mode="diloco", inner_steps=3)
GRADIENT = Training(mode="gradient", inner_steps=3)


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


@pytest.fixture
def node(model: nn.Module):
    node = FakeNode(flatten_weights(model).size)
    yield node
    node.close()


def adamw(model: nn.Module) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), lr=0.05)


def loss_of(model: nn.Module, step: int) -> torch.Tensor:
    """The loss on a batch that depends on the step's number only."""
    points = torch.Generator().manual_seed(step)
    return model(torch.randn(6, 4, generator=points)).square().mean()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    for step in range(steps):
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def halve(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    """An outer step that is easy to follow: the base moves by half of the update."""
    return (base_N - 0.5 * update_N).astype(np.float32)


def test_diloco_sends_base_minus_weights_and_continues_from_the_new_base(model: nn.Module, node: FakeNode) -> None:
    alone = copy.deepcopy(model)
    base_N = np.full(node.elements, 0.1, np.float32)
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, 2, halve))):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        np.testing.assert_array_equal(flatten_weights(model), base_N)
        assert optimizer.round == 1
        train(model, optimizer, 6)
    assert optimizer.is_finished
    assert optimizer.final_round == 2

    oracle = adamw(alone)  # one AdamW that is moved twice: its moments live on
    for number in range(2):
        scatter(base_N, named_parameters(alone))
        for step in range(3):
            loss_of(alone, 3 * number + step).backward()
            oracle.step()
            oracle.zero_grad()
        expected_N = base_N - flatten_weights(alone)
        np.testing.assert_array_equal(updates[number], expected_N)
        base_N = halve(base_N, expected_N, number)
    np.testing.assert_array_equal(flatten_weights(model), base_N)
    hello, first, _ = node.received
    assert isinstance(hello, TrainerHello)
    assert hello.schema_digest == schema_digest(schema(named_parameters(model).items()))
    assert isinstance(first, UpdateMade)
    assert (first.round, first.steps, first.tokens) == (1, 3, 3)


def test_gradient_mode_with_outer_adamw_is_adamw_on_mean_gradients(model: nn.Module, node: FakeNode) -> None:
    outer = AdamW(lr=0.02, weight_decay=0.1)
    rule = AdamWRule(lr=outer.lr, beta1=outer.beta1, beta2=outer.beta2, eps=outer.eps, weight_decay=outer.weight_decay)
    base_N = flatten_weights(model)
    moments = (np.zeros_like(base_N), np.zeros_like(base_N))

    def step(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
        moved_N = base_N.copy()
        rule.step(moved_N, moments, update_N, round_number)
        return moved_N

    alone = copy.deepcopy(model)
    with BackgroundScript(lambda: play_rounds(node, base_N, 4, step)):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=123.0), GRADIENT)
        train(model, optimizer, 12)

    oracle = torch.optim.AdamW(
        alone.parameters(),
        lr=outer.lr,
        betas=(outer.beta1, outer.beta2),
        eps=outer.eps,
        weight_decay=outer.weight_decay,
    )
    for number in range(4):
        torch.stack([loss_of(alone, 3 * number + step) for step in range(3)]).mean().backward()
        oracle.step()
        oracle.zero_grad()
    np.testing.assert_allclose(flatten_weights(model), flatten_weights(alone), rtol=2e-5, atol=1e-6)


@pytest.mark.parametrize("keeps_steps", [False, True])
@pytest.mark.parametrize("steps_before", [0, 1, 2, 3])
@pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
def test_a_round_that_ends_at_any_moment_leads_to_the_next_base(
    model: nn.Module, node: FakeNode, training: Training, steps_before: int, keeps_steps: bool
) -> None:
    """Inner steps that are kept stay on top of the next base, and no step is in two updates."""
    old_N, new_N = np.full((2, node.elements), [[0.125], [0.25]], np.float32)
    updates: list[np.ndarray] = []
    is_so_far = threading.Event()
    is_sent = threading.Event()

    def script() -> None:
        node.receive()
        node.send_base(1, old_N)
        if steps_before == 3:
            updates.append(node.receive_update())  # the update was on its way already: the release crosses it
            node.send(Release())
        else:
            assert is_so_far.wait(60)
            node.send(Release())
            is_sent.set()
        assert node.receive() == Released()
        node.store_base(new_N)
        node.send(Base(2, keeps_steps=keeps_steps))
        updates.append(node.receive_update())
        node.stop(new_N, 2)

    with BackgroundScript(script):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=1.0), training)
        step = 0
        while not optimizer.is_finished:
            if step == steps_before < 3:
                is_so_far.set()
                assert is_sent.wait(60)
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, 2.0**-step)
            optimizer.step()
            step += 1
    (last,) = [message for message in node.received if isinstance(message, UpdateMade)][-1:]
    made = [2.0**-number for number in range(step)]
    lost = 0 if keeps_steps else steps_before + 1  # the release is read after the step that it came in
    given = [made[:3], made[3:6]] if steps_before == 3 else [made[lost : lost + 3]]
    assert (last.round, last.steps) == (2, 3)
    for update_N, steps in zip(updates, given, strict=True):
        total = sum(steps) / (len(steps) if training is GRADIENT else 1)
        np.testing.assert_allclose(update_N, np.full_like(update_N, total), rtol=1e-6)
    np.testing.assert_array_equal(flatten_weights(model), new_N)


@pytest.mark.parametrize("waits", [True, False])
def test_every_fragment_is_averaged_in_its_turn(model: nn.Module, node: FakeNode, waits: bool) -> None:
    """Every step subtracts 2 ** -5 from each weight. A fragment's update holds the steps since its last update."""
    fragments = Fragments(Grid(node.elements, 4), 3)
    base_N = np.zeros(node.elements, np.float32)
    updates: list[tuple[int, int, np.ndarray]] = []

    def script() -> None:
        node.receive()
        node.send_base(1, base_N)
        for number in range(1, 10):
            made = node.receive()
            assert isinstance(made, UpdateMade)
            assert made.round == number
            fragment = fragments.of_round(number)
            updates.append((fragment, made.steps, node.shared.update_F[: fragments.grid(fragment).elements].copy()))
            for there, _ in fragments.chunk_slices(fragment):
                base_N[there] = number
            if number < 9:
                node.store_base(base_N)
                node.send(Base(number + 1, keeps_steps=True))
        node.stop(base_N, 9)

    with BackgroundScript(script):
        training = Training(inner_steps=6, fragments=3, waits=waits)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, training, 4)
        while not optimizer.is_finished:
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, 2.0**-5)
            optimizer.step()
    made = [0, 0, 0]
    for fragment, steps, update_F in updates:
        made = [count + steps for count in made]
        np.testing.assert_allclose(update_F, np.full_like(update_F, made[fragment] * 2.0**-5), atol=1e-6)
        made[fragment] = 0
    assert all(steps >= 2 for _, steps, _ in updates)
    np.testing.assert_array_equal(flatten_weights(model), base_N)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_non_waiting_trainer_puts_every_step_in_exactly_one_update(
    model: nn.Module, node: FakeNode, dtype: torch.dtype
) -> None:
    """Step i takes 2 ** -i from one weight, and bases come in the middle of it."""
    bases = [np.full(node.elements, value, np.float32) for value in (1.0, 2.0, 4.0, 8.0)]
    updates: list[np.ndarray] = []
    beside: list[float] = []

    def script() -> None:
        node.receive()
        node.send_base(1, bases[0])
        for number, base_N in enumerate(bases[1:], 2):
            updates.append(node.receive_update())
            assert go_on.acquire(timeout=60)
            node.store_base(base_N)
            node.send(Base(number, keeps_steps=True))
        updates.append(node.receive_update())
        node.stop(bases[-1], 4)

    go_on = threading.Semaphore(0)
    model.to(dtype)
    with BackgroundScript(script):
        training = Training(inner_steps=2, waits=False)
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=1.0), training)
        number = 0
        while not optimizer.is_finished:
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, 2.0**-5)
            before = float(flatten_weights(model)[0])
            round_number = optimizer.round
            optimizer.step()
            number += 1
            if optimizer.round == round_number and not optimizer.is_finished:
                beside.append(before - float(flatten_weights(model)[0]))
            if number % 3 == 0:
                go_on.release()
    assert len(beside) > 4 and set(beside) == {2.0**-5}, "no step waits, and none is undone"
    steps = [message.steps for message in node.received if isinstance(message, UpdateMade)]
    assert len(steps) == 4
    assert all(made >= 2 for made in steps)
    for made, update_N in zip(steps, updates, strict=True):
        np.testing.assert_array_equal(update_N, np.full_like(update_N, made * 2.0**-5))


def test_a_fragment_that_is_asked_for_again_has_only_new_steps(model: nn.Module, node: FakeNode) -> None:
    """That happens after a failed secure sum. The other fragment keeps all its steps."""
    moved: list[float] = []

    def script() -> None:
        node.receive()
        for number in (1, 1, 2):
            node.send(Base(number, keeps_steps=True))
            moved.append(node.receive_update()[0])
        node.stop(np.zeros(node.elements, np.float32), 2)

    with BackgroundScript(script):
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        training = Training(inner_steps=2, fragments=2)
        optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, training, 4)
        while not optimizer.is_finished:
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            optimizer.step()
    assert moved == [1, 1, 3]


def test_a_stop_between_steps_leaves_the_shared_base(model: nn.Module, node: FakeNode) -> None:
    final_N = np.full(node.elements, 0.3, np.float32)

    def script() -> None:
        node.receive()
        node.send_base(5, np.zeros_like(final_N))
        node.send(Release())
        assert node.receive() == Released()
        node.stop(final_N, 4)

    with BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        while not optimizer.is_finished:
            train(model, optimizer, 1)
    assert (optimizer.is_finished, optimizer.final_round) == (True, 4)
    np.testing.assert_array_equal(flatten_weights(model), final_N)


@pytest.mark.parametrize("moment", ["handshake", "step", "update"])
def test_dead_node_raises_a_clear_network_error(model: nn.Module, node: FakeNode, moment: str) -> None:
    def script() -> None:
        node.receive()
        if moment != "handshake":
            node.send_base(1, np.zeros(node.elements, np.float32))
        if moment == "update":
            node.receive()
        node.die()

    with pytest.raises(NetworkError, match="the node process has ended"), BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        train(model, optimizer, 1000)


def test_a_node_that_stops_and_ends_during_a_long_step_leaves_its_last_base(
    model: nn.Module, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.diloco.pace._REPORT_EVERY_S", 0.0)
    final_N = np.full(node.elements, 0.3, np.float32)
    node.send_base(5, np.zeros_like(final_N))
    optimizer = node.wrap(model, adamw(model), DILOCO)
    node.stop(final_N, 4)
    node.die()
    train(model, optimizer, 1)
    assert (optimizer.is_finished, optimizer.final_round) == (True, 4)
    np.testing.assert_array_equal(flatten_weights(model), final_N)


def test_a_scheduler_changes_the_inner_rate(model: nn.Module, node: FakeNode) -> None:
    with BackgroundScript(lambda: play_rounds(node, flatten_weights(model), 2, halve)):
        inner = adamw(model)
        optimizer = node.wrap(model, inner, DILOCO)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)
        for step in range(6):
            loss_of(model, step).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    assert inner.param_groups[0]["lr"] == pytest.approx(0.05 * 0.5**6)
    assert scheduler.get_last_lr() == [inner.param_groups[0]["lr"]]


def test_a_grad_scaler_unscales_and_skips_overflowing_steps(model: nn.Module, node: FakeNode) -> None:
    alone = copy.deepcopy(model)
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, flatten_weights(model), 1, halve))):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for step in (0, 1, 1, 2):
            loss = loss_of(model, step)
            overflows = step == 1 and scaler.get_scale() == 1024.0
            scaler.scale(loss * float("inf") if overflows else loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert scaler.get_scale() == 512.0
    base_N = flatten_weights(alone)
    train(alone, adamw(alone), 3)
    np.testing.assert_allclose(updates[0], base_N - flatten_weights(alone), rtol=1e-4, atol=1e-6)


def test_state_dict_round_trips(model: nn.Module, node: FakeNode) -> None:
    with BackgroundScript(lambda: play_rounds(node, flatten_weights(model), 1, halve)):
        inner = adamw(model)
        optimizer = node.wrap(model, inner, DILOCO)
        train(model, optimizer, 2)
        saved = copy.deepcopy(optimizer.state_dict())
        assert saved["state"][0]["step"] == 2
        saved["param_groups"][0]["lr"] = 0.01
        optimizer.load_state_dict(saved)
        assert optimizer.param_groups is inner.param_groups
        assert optimizer.state is inner.state
        assert inner.param_groups[0]["lr"] == 0.01
        loss_of(model, 2).backward()
        optimizer.step()
    assert inner.state_dict()["state"][0]["step"] == 3


@pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
def test_a_closure_is_called_and_its_loss_returned(model: nn.Module, node: FakeNode, training: Training) -> None:
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, flatten_weights(model), 1, halve))):
        optimizer = node.wrap(model, adamw(model), training)

        def closure() -> float:
            optimizer.zero_grad()
            loss = loss_of(model, 0)
            loss.backward()
            return loss.item()

        losses = [optimizer.step(closure) for _ in range(3)]
    assert all(isinstance(loss, float) for loss in losses)
    assert (losses[2] < losses[0]) == (training is DILOCO)  # in gradient mode, weights stay the same between rounds
    assert np.abs(updates[0]).max() > 0


def test_parameters_without_a_gradient_have_a_zero_update(model: nn.Module, node: FakeNode) -> None:
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, flatten_weights(model), 1, halve))):
        optimizer = node.wrap(model, adamw(model), GRADIENT)
        for step in range(3):
            loss_of(model, step).backward()
            for parameter in model[0].parameters():
                parameter.grad = None
            optimizer.step()
            optimizer.zero_grad()
            assert all(parameter.grad is None for parameter in model.parameters())
    first = sum(parameter.numel() for parameter in model[0].parameters())
    assert (updates[0][:first] == 0).all()
    assert (updates[0][first:] != 0).all()


def test_update_carries_the_reported_tokens_and_loss(model: nn.Module, node: FakeNode) -> None:
    with BackgroundScript(lambda: play_rounds(node, flatten_weights(model), 1, halve)):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        for step in range(3):
            loss = loss_of(model, step)
            loss.backward()
            optimizer.report(tokens=100 + step, loss=loss.item())
            optimizer.step()
    update = node.received[-1]
    assert isinstance(update, UpdateMade)
    assert update.tokens == 303
    assert update.loss == pytest.approx(loss.item())


def test_wrong_sizes_are_noticed_before_anything_is_shared(node: FakeNode) -> None:
    other = nn.Linear(2, 2)

    def script() -> None:
        node.receive()
        node.send_base(1, np.zeros(node.elements, np.float32))

    with pytest.raises(ValueError, match="elements"), BackgroundScript(script):
        node.wrap(other, adamw(other), DILOCO)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The optimizer's time in seconds, as its only element."""
    now = [100.0]
    monkeypatch.setattr("swarm.diloco.pace.process_s", lambda: now[0])
    return now


def timed_rounds(node: FakeNode, seconds: list[float]) -> None:
    node.receive()
    for number, planned_s in enumerate(seconds, 1):
        node.store_base(0)
        node.send(Base(number, planned_s))
        assert isinstance(node.receive(), UpdateMade)
    node.stop(np.zeros(node.elements, np.float32), len(seconds))


@pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
@pytest.mark.parametrize(("step_s", "steps"), [(0.5, 20), (3.0, 3), (4.0, 2), (30.0, 1)])
def test_a_planned_round_ends_when_no_other_step_fits_whatever_the_charters_inner_steps(
    model: nn.Module, node: FakeNode, clock: list[float], training: Training, step_s: float, steps: int
) -> None:
    with BackgroundScript(lambda: timed_rounds(node, [10.0])):
        optimizer = node.wrap(model, adamw(model), training)
        while not optimizer.is_finished:
            loss_of(model, 0).backward()
            clock[0] += step_s
            optimizer.report(tokens=40, loss=1.0)
            optimizer.step()
            optimizer.zero_grad()
    update = node.received[-1]
    assert isinstance(update, UpdateMade)
    assert (update.steps, update.tokens) == (steps, 40 * steps)
    assert update.tokens_per_s == pytest.approx(40 / step_s)
    assert update.step_s == pytest.approx(step_s)


def test_a_loop_that_cuts_its_last_step_to_what_is_left_wastes_less_than_its_smallest_step(
    model: nn.Module, node: FakeNode, clock: list[float]
) -> None:
    """The loop cuts its last step as the built-in trainer does.

    Sequences have 10 tokens, and batches 4 sequences. A token takes 0.1 s, and a round 10 s.
    """
    made: list[int] = []
    with BackgroundScript(lambda: timed_rounds(node, [10.0, 10.0])):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        optimizer.least_tokens = 10
        while not optimizer.is_finished:
            left = optimizer.tokens_left
            rows = 4 if left is None else max(1, min(4, left // 10))
            loss_of(model, 0).backward()
            clock[0] += rows * 10 * 0.1
            made.append(rows)
            optimizer.report(tokens=rows * 10, loss=1.0)
            optimizer.step()
            optimizer.zero_grad()
    assert [message.tokens for message in node.received if isinstance(message, UpdateMade)] == [100, 100]
    assert made == [4, 4, 2, 4, 4, 2]


def test_trainer_sends_its_steps_so_far_when_the_node_asks(model: nn.Module, node: FakeNode) -> None:
    def script() -> None:
        node.receive()
        node.store_base(0)
        node.send(Base(1, 3600.0))
        node.send(Finish(1))
        node.receive()
        node.send(Finish(1))  # crosses the update on its way
        node.stop(np.zeros(node.elements, np.float32), 1)

    with BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        while not optimizer.is_finished:
            train(model, optimizer, 1)
    update = node.received[-1]
    assert isinstance(update, UpdateMade)
    assert update.steps >= 1
    assert optimizer.is_finished


@pytest.mark.parametrize("is_private", [False, True])
def test_a_private_loop_makes_a_step_even_if_it_gets_no_time(
    model: nn.Module, node: FakeNode, is_private: bool
) -> None:
    """Its receipt for no steps would say that the budget is spent."""

    def script() -> None:
        node.receive()
        for base in (Base(1, None), Base(2, 0.0)):
            node.store_base(0)
            node.send(base)
            node.receive()
        node.stop(np.zeros(node.elements, np.float32), 2)

    with BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        if is_private:
            optimizer.receipt = partial(Receipt, Spent("sequence", 0.5, 1e-6, 1.0, 1.0, 9, "made up"))
        while not optimizer.is_finished:
            train(model, optimizer, 1)
    update = node.received[-1]
    assert isinstance(update, UpdateMade)
    assert (update.round, update.steps) == (2, int(is_private))


def test_a_waiting_trainer_scores_a_base_and_keeps_its_own_weights(model: nn.Module, node: FakeNode) -> None:
    """Scoring leaves the weights as they were, bit for bit; otherwise the next update would be another."""
    base_N = np.full(node.elements, 0.1, np.float32)
    candidate_N = np.full(node.elements, 0.2, np.float32)
    answers: list[object] = []
    updates: list[np.ndarray] = []

    def script() -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, base_N)
        updates.append(node.receive_update())
        for number in (1, 2, 3):
            node.store_base(candidate_N)
            node.send(Score(number))
            answers.append(node.receive())
        node.send_base(2, base_N)
        updates.append(node.receive_update())
        node.stop(base_N, 1)

    seen: list[float] = []

    def score(model: nn.Module) -> float:
        seen.append(float(flatten_weights(model).mean()))
        return (0.25, float("nan"), 0.5)[len(seen) - 1]

    with BackgroundScript(script):
        still = DILOCO.__class__(mode="diloco", inner_steps=1, inner_lr=1e-9)
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), still)
        optimizer.score_with = score
        train(model, optimizer, 2)
    assert answers == [Scored(1, 0.25), Scored(2, None, has_diverged=True), Scored(3, 0.5)]
    assert seen == pytest.approx([0.2] * 3)
    assert updates[0].tobytes() == updates[1].tobytes()


@pytest.mark.parametrize("training", [DILOCO, GRADIENT])
def test_trainer_told_to_continue_trains_for_the_next_round_and_scores_between_steps(
    model: nn.Module, node: FakeNode, training: Training
) -> None:
    """The steps begin with the weights of the last update.

    The memory of that update stays unchanged until the next base.
    """
    base_N = np.full(node.elements, 0.1, np.float32)
    updates: list[np.ndarray] = []
    scored: list[object] = []
    made = threading.Event()

    def script() -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, base_N)
        updates.append(node.receive_update())
        node.send(GoOn())
        made.wait(30)
        node.store_base(7.0)
        node.send(Score(1))
        scored.append(node.receive())
        updates.append(node.shared.update_F[:].copy())
        node.store_base(base_N)
        node.send(Base(2, keeps_steps=True))
        updates.append(node.receive_update())
        node.stop(base_N, 1)

    with BackgroundScript(script):
        inner = torch.optim.SGD(model.parameters(), lr=0.5)
        stepped: list[np.ndarray] = []
        inner.register_step_post_hook(lambda *_: stepped.append(flatten_weights(model)))
        optimizer = node.wrap(model, inner, training)
        optimizer.score_with = lambda model: 0.25
        train(model, optimizer, 3 * training.inner_steps + 1)
        made.set()
        while not optimizer.is_finished:
            train(model, optimizer, 1)
    assert scored == [Scored(1, 0.25)]
    assert updates[0].tobytes() == updates[1].tobytes()
    heard = [message for message in node.received if isinstance(message, UpdateMade)]
    assert heard[0].steps == training.inner_steps
    assert heard[1].steps > 2 * training.inner_steps
    assert heard[0].tokens == heard[0].steps
    assert heard[1].tokens == heard[1].steps
    assert updates[2].any()
    if training.mode == "diloco":
        offered_N = stepped[training.inner_steps - 1]
        np.testing.assert_array_equal(updates[0], base_N - offered_N)
        np.testing.assert_allclose(updates[2], offered_N - stepped[-1], atol=1e-7)


def test_sitting_out_trainer_waits_for_the_next_base_after_its_update(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)

    def script() -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.send_base(1, base_N)
        node.receive_update()
        node.send(GoOn())
        node.send(Score(1))
        assert node.receive() == Scored(1, None)
        node.send_base(2, base_N)
        assert isinstance(node.receive(), UpdateMade)
        node.stop(base_N, 1)

    with BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        while not optimizer.is_finished:
            optimizer.sit_out()


def test_scoring_keeps_its_copy_of_the_weights_on_the_cpu(
    model: nn.Module, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)
    to = torch.Tensor.to
    kept = []

    def watched(tensor: torch.Tensor, *args: object, **options: object) -> torch.Tensor:
        if options.get("copy"):
            kept.append(args)
        return to(tensor, *args, **options)

    def full(*_: object) -> torch.Tensor:
        raise torch.OutOfMemoryError("no room beside the model")

    def score(model: nn.Module) -> float:
        return 0.5

    def script() -> None:
        node.receive()
        node.send_base(1, base_N)
        node.receive_update()
        monkeypatch.setattr(torch.Tensor, "to", watched)
        monkeypatch.setattr(torch.Tensor, "clone", full)
        node.send(Score(7))
        assert node.receive() == Scored(7, 0.5)
        monkeypatch.undo()
        node.stop(base_N, 1)

    with BackgroundScript(script):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), DILOCO)
        optimizer.score_with = score
        train(model, optimizer, 3)
    assert kept
    assert set(kept) == {("cpu",)}


def test_a_trainer_without_held_out_data_says_so(model: nn.Module, node: FakeNode) -> None:
    base_N = np.zeros(node.elements, np.float32)

    def script() -> None:
        node.receive()
        node.send_base(1, base_N)
        node.receive_update()
        node.send(Score(7))
        assert node.receive() == Scored(7, None)
        node.stop(base_N, 1)

    with BackgroundScript(script):
        train(model, node.wrap(model, adamw(model), DILOCO), 3)


def test_sitting_out_trainer_makes_no_step_but_follows_the_bases(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)
    with BackgroundScript(lambda: play_rounds(node, base_N, 2, lambda base_N, update_N, _: base_N + 1)):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        optimizer.receipt = lambda steps: Receipt(SPENT, steps)
        train(model, optimizer, 3)
        assert optimizer.round == 2
        optimizer.sit_out()
        assert optimizer.is_finished
    _, first, second = node.received
    assert isinstance(first, UpdateMade)
    assert (first.steps, first.receipt) == (3, Receipt(SPENT, 3))
    assert isinstance(second, UpdateMade)
    assert (second.steps, second.receipt) == (0, Receipt(SPENT, 0))
    np.testing.assert_array_equal(flatten_weights(model), base_N + 2)


@pytest.mark.parametrize("late", [Finish(1), Release()])
def test_sitting_out_trainer_still_answers_finish_and_release(
    model: nn.Module, node: FakeNode, late: Finish | Release
) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)

    def script() -> None:
        assert isinstance(node.receive(), TrainerHello)
        node.store_base(base_N)
        node.send(Base(1, 3600.0))
        node.send(late)
        assert isinstance(node.receive(), UpdateMade if isinstance(late, Finish) else Released)
        node.stop(base_N, 1)

    with BackgroundScript(script):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        while not optimizer.is_finished:
            optimizer.sit_out()  # not for the hour that was planned
        assert optimizer.is_finished


def _with_a_compiled_part(model: nn.Module) -> nn.Module:
    assert isinstance(model, nn.Sequential)
    model[2] = torch.compile(model[2], backend="eager")
    return model


@pytest.mark.parametrize(
    "wrapped",
    [
        lambda model: torch.compile(model, backend="eager"),
        nn.DataParallel,
        lambda model: torch.compile(nn.DataParallel(model), backend="eager"),
        _with_a_compiled_part,
    ],
    ids=["compiled", "parallel", "both", "a compiled part"],
)
def test_wrapped_model_keeps_its_parameter_names_and_order(
    model: nn.Module, wrapped: Callable[[nn.Module], nn.Module]
) -> None:
    plain = named_parameters(model)
    named = shared_parameters(wrapped(model))
    assert list(named) == list(plain)
    assert all(named[name] is parameter for name, parameter in plain.items())


def test_submodule_named_module_keeps_its_name() -> None:
    model = nn.ModuleDict({"module": nn.Linear(2, 1)})
    assert list(shared_parameters(model)) == ["module.bias", "module.weight"]


def test_timed_round_has_less_time_left_if_its_base_arrived_mid_step(
    model: nn.Module, node: FakeNode, clock: list[float]
) -> None:
    """A step takes 4 s. The second base comes 1 s into a step, and is due 9 s later: one more step fits, not two."""
    node.send(Base(1, 5.0, since_s=clock[0]))
    optimizer = node.wrap(model, adamw(model), Training(waits=False, round_seconds=10.0))
    optimizer.least_tokens = 1
    for step in range(3):
        if step == 1:
            node.send(Base(2, 9.0, keeps_steps=True, tokens=120, since_s=clock[0] + 1))
        assert optimizer.tokens_left is None, "no batch is cut"
        clock[0] += 4.0
        optimizer.report(tokens=40, loss=1.0)
        train(model, optimizer, 1)
    assert optimizer.steps == 0
    assert optimizer.tokens_of_run == 120 + 3 * 80
    updates = [message for _ in range(3) if isinstance(message := node.receive(), UpdateMade)]
    assert [(each.round, each.steps, round(each.step_s)) for each in updates] == [(1, 1, 4), (2, 2, 4)]


def test_no_update_leaves_before_the_loop_has_saved_its_position(model: nn.Module, node: FakeNode) -> None:
    order: list[str] = []
    base_N = flatten_weights(model)
    send = node.trainer.send
    with BackgroundScript(lambda: play_rounds(node, base_N, 2, halve)):
        optimizer = node.wrap(model, adamw(model), DILOCO)
        optimizer.before_update = lambda: order.append("saved")
        node.trainer.send = lambda message: (order.append(type(message).__name__), send(message))
        train(model, optimizer, 2 * DILOCO.inner_steps)
    assert [each for each in order if each != "Progress"] == ["saved", "UpdateMade"] * 2


@pytest.mark.parametrize(("fragments", "due"), [(1, [2, 4, 5, 8, 9]), (3, [4, 8, 9])])
def test_a_slow_trainer_scores_each_pass_and_the_final_model(
    fragments: int, due: list[int], model: nn.Module, node: FakeNode
) -> None:
    """Every update is due as its base arrives, and some bases never come."""

    def score() -> None:
        if (weights_N := optimizer.evaluate_base(flatten_weights)) is not None:
            assert (weights_N == optimizer.round).all(), "the base alone, without the steps on top"
            scored.append(optimizer.round)

    scored: list[int] = []
    node.send_base(1, np.ones(node.elements))
    training = Training(inner_steps=6, fragments=fragments, waits=False, round_seconds=1.0)
    optimizer = SwarmOptimizer(model, adamw(model), node.trainer, node.shared, training, chunk_elements=8)
    optimizer.at_final_base = score
    for number in (2, 4, 5, 8, 9):
        score()
        node.store_base(number)
        node.send(Base(number, 0.0, keeps_steps=True, is_final=number == 9))
        train(model, optimizer, 1)
    assert scored == [1, *due]


def test_a_trainer_that_starts_at_the_final_model_can_score_before_its_update(model: nn.Module, node: FakeNode) -> None:
    node.store_base(9)
    node.send(Base(9, 0.0, is_final=True))
    training = Training(inner_steps=6, waits=False, round_seconds=1.0)
    order = list[str]()
    optimizer = SwarmOptimizer(model, adamw(model), node.trainer, node.shared, training, chunk_elements=8)
    optimizer.before_update = lambda: order.append("update")
    optimizer.evaluate_base(lambda _: order.append("score"))
    train(model, optimizer, 1)
    assert order == ["score", "update"]
