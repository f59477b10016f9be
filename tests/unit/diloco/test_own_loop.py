"""Users' own training loops: with their own end, several optimizers, schedules and checkpoints."""

import copy
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import swarm
from swarm.charter.manifest import SecureSum, Training
from swarm.errors import ModelError, UsageError
from swarm.node.training.messages import Account, Base, Idle, Release, Released
from swarm.vector.outer import OuterStep
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights

TRAINING = Training(inner_steps=5, inner_lr=0.01)
INPUTS = torch.linspace(-1, 1, 32).view(4, 8)
Log = pytest.LogCaptureFixture


class BareDescent(torch.optim.Optimizer):
    """Like nanochat's optimizer, it has no defaults and takes no closure."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__([{"params": list(model.parameters()), "lr": 0.01}], {})

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            parameter -= self.param_groups[0]["lr"] * parameter.grad


@pytest.fixture
def model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 2))


@pytest.fixture
def node(model: nn.Module) -> Iterator[FakeNode]:
    node = FakeNode(flatten_weights(model).size)
    node.store_base(flatten_weights(model))
    yield node
    node.close()


@pytest.fixture
def run(node: FakeNode, tmp_path: Path) -> Iterator[swarm.Swarm]:
    run = node.join(TRAINING, tmp_path)
    yield run
    node.die()
    run.close()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    for _ in range(steps):
        model(INPUTS).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def two_optimizers(model: nn.Sequential) -> list[torch.optim.Optimizer]:
    return [torch.optim.AdamW(model[0].parameters(), lr=1e-5), torch.optim.SGD(model[2].parameters(), 1e-3, 0.9)]


# --- the end ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("steps", [0, 2, 5, 7])
def test_a_loop_that_ends_shares_every_step_once_and_holds_the_base(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: Log, steps: int, waits: bool
) -> None:
    bases = []
    first_N = flatten_weights(model)
    with (
        BackgroundScript(lambda: bases.extend(node.serve(first_N))),
        node.join(Training(inner_steps=5, waits=waits), tmp_path) as run,
    ):
        optimizer = run.wrap(model, BareDescent(model))
        train(model, optimizer, steps)
    assert sum(node.tokens) == steps
    assert all(node.tokens)
    np.testing.assert_array_equal(flatten_weights(model), bases[-1])
    assert optimizer.final_round == len(node.tokens)
    assert not caplog.text


def test_each_fragment_gets_its_last_update(model: nn.Module, node: FakeNode, tmp_path: Path, caplog: Log) -> None:
    def script() -> None:
        node.receive()
        for number in (1, 2, 3):
            node.send(Base(number, keeps_steps=True, account=Account(number - 1, 0, 30.0)))
            if node.receive() != Idle(is_idle=True):
                assert node.shared.update_F[:].any()

    with BackgroundScript(script), node.join(Training(inner_steps=20, fragments=2), tmp_path, chunk_elements=8) as run:
        train(model, run.wrap(model, BareDescent(model)), 6)
    assert node.tokens == [3, 3]
    assert not caplog.text


@pytest.mark.parametrize("carried", [2, 0])
def test_a_late_last_update_goes_into_the_next_round_or_is_reported(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: Log, carried: int
) -> None:
    def script() -> None:
        node.receive()
        node.send(Base(1, account=Account(0, 0, 30.0)))
        node.receive_update()
        node.send(Release())
        assert node.receive() == Released()
        node.send(Base(2, keeps_steps=True, account=Account(0, carried, 30.0)))
        if carried:
            assert not node.receive_update().any(), "the node adds what it carries"
            node.send(Base(3, keeps_steps=True, account=Account(2, 0, 30.0)))

    with BackgroundScript(script), run:
        train(model, run.wrap(model, BareDescent(model)), 2)
    assert run.round == (2 if carried else 1)
    assert ("lacks this loop's last steps" in caplog.text) == (not carried)


@pytest.mark.parametrize("cause", ["was not committed within", "node process has ended", "Ctrl+C"])
def test_a_round_that_never_comes_leaves_the_last_base_and_a_warning(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: Log, cause: str
) -> None:
    base_N = flatten_weights(model)
    run = node.join(Training(round_seconds=600.0), tmp_path)
    node.send(Base(4, 600.0, account=Account(0, 0, 0.0 if "within" in cause else 600.0)))
    with run:
        optimizer = run.wrap(model, BareDescent(model))
        train(model, optimizer, 2)
        if cause == "Ctrl+C":
            optimizer.handed_over = lambda: setattr(optimizer, "is_interrupted", True)
        elif "node" in cause:
            optimizer.handed_over = node.die
    np.testing.assert_array_equal(flatten_weights(model), base_N)
    assert "Shared Base of round 3, which lacks this loop's last steps" in caplog.text
    assert cause in caplog.text


def test_running_out_of_batches_is_an_ordinary_end(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)):
        train(model, run.wrap(model, BareDescent(model)), 2)
        try:
            next(iter([]))
        except StopIteration:
            run.close()
    assert node.tokens == [2]


def test_nothing_is_handed_over_after_an_exception(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    node.send(Base(1))
    with pytest.raises(ZeroDivisionError), run:
        train(model, run.wrap(model, BareDescent(model)), 2)
        trained_N = flatten_weights(model)
        raise ZeroDivisionError
    assert b"UpdateMade" not in node._reader.read()
    np.testing.assert_array_equal(flatten_weights(model), trained_N)


@pytest.mark.parametrize(("steps", "tokens"), [(6, [5]), (7, [5, 2])])
def test_a_very_short_update_stays_out_of_a_secure_sum(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: Log, steps: int, tokens: list[int]
) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), node.join(TRAINING, tmp_path, SecureSum()) as run:
        train(model, run.wrap(model, BareDescent(model)), steps)
    assert node.tokens == tokens
    assert ("too few to hide" in caplog.text) == (steps == 6)


def test_steps_after_the_finish_warn_once_and_are_undone(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: Log
) -> None:
    final_N = flatten_weights(model) / 2
    node.stop(final_N, 3)
    with run:
        optimizer = run.wrap(model, BareDescent(model))
        train(model, optimizer, 3)
    np.testing.assert_array_equal(flatten_weights(model), final_N)
    train(model, optimizer, 1)
    assert (flatten_weights(model) != final_N).any(), "a loop that has left may train on alone"
    assert caplog.text.count("further steps are not shared") == 1


# --- checkpoints ------------------------------------------------------------------------------------------------------


def copy_in(model: nn.Module, state: dict) -> None:
    for name, parameter in model.named_parameters():
        parameter.data.copy_(state[name])


LOADS = {
    "whole": lambda model, state: model.load_state_dict(state),
    "assigned": lambda model, state: model.load_state_dict(state, assign=True),
    "one layer": lambda model, state: model[2].load_state_dict({"bias": state["2.bias"]}, strict=False),
    "copied": copy_in,
}


@pytest.mark.parametrize("load", LOADS.values(), ids=LOADS)
@pytest.mark.parametrize("steps", [0, 2, 5])
def test_a_checkpoint_is_refused_at_any_moment_and_never_sent(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: Log, load: Callable, steps: int
) -> None:
    checkpoint = {name: torch.randn_like(each) for name, each in model.state_dict().items()}
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        optimizer = run.wrap(model, BareDescent(model))
        train(model, optimizer, steps)
        load(model, checkpoint)
        for _ in range(2):
            with pytest.raises(ModelError, match=r"Load no weights after run\.wrap"):
                train(model, optimizer, 1)
    assert node.tokens == [5] * (steps // 5)


def test_a_checkpoint_loaded_after_the_last_step_is_not_sent(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: Log
) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        train(model, run.wrap(model, BareDescent(model)), 2)
        model.load_state_dict({name: each + 1 for name, each in model.state_dict().items()})
    assert node.tokens == []
    assert "weights were replaced" in caplog.text
    np.testing.assert_array_equal(flatten_weights(model), first_N)


def test_weight_clipping_and_a_moving_average_count_as_training(
    model: nn.Module, node: FakeNode, run: swarm.Swarm
) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05))
        average = pickle.loads(pickle.dumps(model))
        for _ in range(12):
            train(model, optimizer, 1)
            for parameter in model.parameters():
                parameter.data.clamp_(-0.3, 0.3)
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict(average.state_dict())
            model.load_state_dict(own)
            average.load_state_dict(own)
    assert node.tokens == [5, 5, 2]


def test_small_weight_change_after_the_first_step_counts_as_training(
    model: nn.Module, node: FakeNode, run: swarm.Swarm
) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05))
        for _ in range(7):
            train(model, optimizer, 1)
            for parameter in model.parameters():
                parameter.data.mul_(0.9999)
    assert node.tokens == [5, 2]


def test_copied_weights_are_refused_after_a_skipped_first_step(
    model: nn.Module, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    inner = BareDescent(model)
    optimizer = run.wrap(model, inner)
    for parameter in model.parameters():
        parameter.data.add_(1.0)
    optimizer.count_step()  # a GradScaler has skipped the inner step
    with pytest.raises(ModelError, match=r"changed after run\.wrap"):
        train(model, inner, 1)


def test_a_loop_may_train_without_calling_step(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        optimizer = run.wrap(model, BareDescent(model))
        for _ in range(12):
            model(INPUTS).square().mean().backward()
            for parameter in model.parameters():
                parameter.data.sub_(0.01 * parameter.grad)
            optimizer.zero_grad()
            optimizer.count_step()
    assert node.tokens == [5, 5, 2]


@pytest.mark.parametrize("how", ["wrapped", "by hand"])
def test_a_hook_may_clip_all_weights(model: nn.Module, node: FakeNode, run: swarm.Swarm, how: str) -> None:
    def clip(*_: object) -> None:
        for parameter in model.parameters():
            parameter.data.clamp_(-0.01, 0.01)

    first_N = flatten_weights(model)
    inner = BareDescent(model)
    inner.register_step_post_hook(clip)
    with BackgroundScript(lambda: node.serve(first_N)), run:
        optimizer = run.wrap(model, inner)
        for _ in range(7):
            if how == "wrapped":
                train(model, optimizer, 1)
            else:
                train(model, inner, 1)
                optimizer.count_step()
    assert node.tokens == [5, 2]


# --- several optimizers and schedules ---------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["together", "closure", "by hand"])
def test_two_optimizers_make_one_update(model: nn.Sequential, node: FakeNode, run: swarm.Swarm, how: str) -> None:
    def backward(net: nn.Module = model) -> None:
        net.zero_grad()
        net(INPUTS).square().mean().backward()

    alone = copy.deepcopy(model)
    first_N = flatten_weights(model)
    bases = []
    parts = two_optimizers(model)
    parts_alone = two_optimizers(alone)
    with BackgroundScript(lambda: bases.extend(node.serve(first_N))), run:
        optimizer = run.wrap(model, parts)
        for _ in range(3):
            backward(alone)
            backward()
            for part in (*parts_alone, *(parts if how == "by hand" else ())):
                part.step()
            if how == "by hand":
                optimizer.count_step()
            else:
                optimizer.step(backward if how == "closure" else None)
    assert node.tokens == [3]
    np.testing.assert_allclose(2 * (first_N - bases[1]), first_N - flatten_weights(alone), atol=1e-7)


def test_a_fresh_base_clears_all_states_also_after_loading_them(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    parts = two_optimizers(model)
    optimizer = run.wrap(model, parts)
    train(model, optimizer, 1)
    optimizer.load_state_dict(optimizer.state_dict())
    for parameter, state in optimizer.state.items():  # as Lightning moves them to a device
        optimizer.state[parameter] = dict(state)
    assert [len(part.state) for part in parts] == [2, 2]
    node.send(Base(1, is_fresh=True))
    optimizer.idle(0.0)
    assert not any(part.state for part in parts)


def test_set_rate_keeps_the_ratios_between_learning_rates(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    parts = two_optimizers(model)
    optimizer = run.wrap(model, parts)
    for _ in range(2):
        swarm.set_rate(optimizer)
        optimizer.load_state_dict(optimizer.state_dict())
        assert [part.param_groups[0]["lr"] for part in parts] == pytest.approx([1e-4, 1e-2])
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 0.5)
    assert [part.param_groups[0]["lr"] for part in parts] == pytest.approx([5e-6, 5e-4])


def test_the_runs_limits_apply_to_what_a_schedule_sets(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    step = OuterStep(weight_decay_share=0.5, max_inner_lag=1.0)
    node.send(Base(1, outer_step=step))
    inner = torch.optim.AdamW(model.parameters())
    used = []
    (group,) = inner.param_groups
    inner.register_step_post_hook(lambda *_: used.append((group["weight_decay"], group["betas"][0])))
    optimizer = run.wrap(model, inner)
    for decay, momentum in ((0.4, 0.95), (0.1, 0.25)):
        group.update(weight_decay=decay, betas=(momentum, 0.99))
        train(model, optimizer, 2)
    assert used == [(0.2, 0.5)] * 2 + [(0.05, 0.25)] * 2


def test_mistakes_with_several_optimizers_name_the_remedy(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    first, last = two_optimizers(model)
    for wrong in ([], [first, first], ([first], [])):
        with pytest.raises(UsageError, match=r"run\.wrap"):
            run.wrap(model, wrong)
    node.send(Base(1))
    optimizer = run.wrap(model, last)
    with pytest.raises(UsageError, match=r"called twice.*\[first, second\]"):
        run.wrap(model, first)
    train(model, first, 1)
    with pytest.raises(ModelError, match="another optimizer"):
        optimizer.step()
