"""Users' own training loops: how they end, and what happens if they load checkpoints or use several optimizers.

A fake node plays the run. `run.wrap` connects a loop to it, and leaving the `with run:` block hands over the loop's
last steps. These loops report no tokens, so each step counts as one, and `node.tokens` lists the steps in each update.
A round has five steps. Vectors of all weights end in `_N`.
"""

import copy
import pickle
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch
from pytest import LogCaptureFixture
from torch import nn

import swarm
from swarm.charter.manifest import SecureSum, Training
from swarm.errors import ModelError, UsageError
from swarm.node.training.messages import Account, Base, Idle, Release, Released
from swarm.vector.outer import OuterStep
from tests.unit.diloco.fake_node import ROUND_LIMIT_S, BackgroundScript, FakeNode, flatten_weights, serve_in_background

ROUND_STEPS = 5
TRAINING = Training(inner_steps=ROUND_STEPS, inner_lr=0.01)
INPUTS = torch.linspace(-1, 1, 32).view(4, 8)


class MinimalSGD(torch.optim.Optimizer):
    """Gradient descent that, like nanochat's optimizer, has no defaults and takes no closure."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__([{"params": list(model.parameters()), "lr": 0.01}], {})

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for parameter in group["params"]:
            parameter -= group["lr"] * parameter.grad


@pytest.fixture
def model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 2))


@pytest.fixture
def initial_N(model: nn.Module) -> np.ndarray:
    return flatten_weights(model)


@pytest.fixture
def node(initial_N: np.ndarray) -> Iterator[FakeNode]:
    """A node whose first base is the model's initial weights."""
    with closing(FakeNode(initial_N.size)) as node:
        node.store_base(initial_N)
        yield node


@pytest.fixture
def run(node: FakeNode, tmp_path: Path) -> Iterator[swarm.Swarm]:
    run = node.join(TRAINING, tmp_path)
    yield run
    node.die()  # so that closing does not wait for a round
    run.close()


def compute_gradients(model: nn.Module) -> None:
    model(INPUTS).square().mean().backward()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, *, steps: int) -> None:
    for _ in range(steps):
        compute_gradients(model)
        optimizer.step()
        optimizer.zero_grad()


def make_two_optimizers(model: nn.Sequential) -> list[torch.optim.Optimizer]:
    """Return an optimizer for each layer. The second has 100 times the learning rate of the first."""
    return [
        torch.optim.AdamW(model[0].parameters(), lr=1e-5),
        torch.optim.SGD(model[2].parameters(), lr=1e-3, momentum=0.9),
    ]


def make_account(*, counted_round: int, carried_tokens: int = 0) -> Account:
    """Return the node's report of the last round that counted an update, and of what it keeps for the next round."""
    return Account(counted_round, carried_tokens, ROUND_LIMIT_S)


# --- a loop that ends before the run does -----------------------------------------------------------------------------


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("steps", [0, 2, ROUND_STEPS, ROUND_STEPS + 2])
def test_a_loop_that_ends_shares_every_step_once_and_holds_the_base(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: LogCaptureFixture, steps: int, waits: bool
) -> None:
    training = Training(inner_steps=ROUND_STEPS, waits=waits)

    with serve_in_background(node, flatten_weights(model)) as bases, node.join(training, tmp_path) as run:
        optimizer = run.wrap(model, MinimalSGD(model))
        train(model, optimizer, steps=steps)

    assert sum(node.tokens) == steps
    assert 0 not in node.tokens, "no update is empty"
    np.testing.assert_array_equal(flatten_weights(model), bases[-1])
    assert optimizer.final_round == len(node.tokens)
    assert not caplog.text


def test_each_fragment_gets_its_last_update(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: LogCaptureFixture
) -> None:
    """Each round averages one *fragment* of the weights, so the last steps need a round for each."""
    training = Training(inner_steps=20, fragments=2)

    def play_node() -> None:
        node.receive_hello()
        for round_number in (1, 2):
            node.send(Base(round_number, keeps_steps=True, account=make_account(counted_round=round_number - 1)))
            assert node.receive_update().any()
        node.send(Base(3, keeps_steps=True, account=make_account(counted_round=2)))
        assert node.receive() == Idle(is_idle=True)

    with BackgroundScript(play_node), node.join(training, tmp_path, chunk_elements=8) as run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=6)

    assert node.tokens == [3, 3], "the six steps are divided between the updates, so that they count once"
    assert not caplog.text


def let_first_update_miss_its_round(node: FakeNode) -> None:
    """Play a node that receives the update for round 1 when that round is already over."""
    node.receive_hello()
    node.send(Base(1, account=make_account(counted_round=0)))
    node.receive_update()
    node.send(Release())
    assert node.receive() == Released()


def test_a_late_last_update_that_the_node_keeps_goes_into_the_next_round(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: LogCaptureFixture
) -> None:
    def play_node() -> None:
        let_first_update_miss_its_round(node)
        node.send(Base(2, keeps_steps=True, account=make_account(counted_round=0, carried_tokens=2)))
        assert not node.receive_update().any(), "the second update is empty, since the node adds the first one to it"
        node.send(Base(3, keeps_steps=True, account=make_account(counted_round=2)))

    with BackgroundScript(play_node), run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=2)

    assert run.round == 2
    assert "lacks this loop's last steps" not in caplog.text


def test_a_late_last_update_that_the_node_drops_is_reported(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: LogCaptureFixture
) -> None:
    def play_node() -> None:
        let_first_update_miss_its_round(node)
        node.send(Base(2, keeps_steps=True, account=make_account(counted_round=0, carried_tokens=0)))

    with BackgroundScript(play_node), run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=2)

    assert run.round == 1
    assert "lacks this loop's last steps" in caplog.text


@pytest.mark.parametrize(
    ("cause", "round_limit_s"),
    [("was not committed within", 0.0), ("node process has ended", 600.0), ("Ctrl+C", 600.0)],
)
def test_a_round_that_never_comes_leaves_the_last_base_and_a_warning(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: LogCaptureFixture, cause: str, round_limit_s: float
) -> None:
    base_N = flatten_weights(model)
    node.send(Base(4, seconds=600.0, account=Account(round_limit_s=round_limit_s)))

    with node.join(Training(round_seconds=600.0), tmp_path) as run:
        optimizer = run.wrap(model, MinimalSGD(model))
        train(model, optimizer, steps=2)
        # The hook `handed_over` runs after the last update has been sent, just before the wait for its round.
        if cause == "Ctrl+C":
            optimizer.handed_over = lambda: setattr(optimizer, "is_interrupted", True)
        elif cause == "node process has ended":
            optimizer.handed_over = node.die

    np.testing.assert_array_equal(flatten_weights(model), base_N)
    assert "Shared Base of round 3, which lacks this loop's last steps" in caplog.text
    assert cause in caplog.text


def test_running_out_of_batches_is_an_ordinary_end(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm
) -> None:
    no_batches = iter([])

    with serve_in_background(node, initial_N):
        train(model, run.wrap(model, MinimalSGD(model)), steps=2)
        try:
            next(no_batches)
        except StopIteration:
            run.close()  # this is called during an exception, but not one that means failure

    assert node.tokens == [2]


def test_nothing_is_handed_over_after_an_exception(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    node.send(Base(1))

    with pytest.raises(ZeroDivisionError), run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=2)
        trained_N = flatten_weights(model)
        raise ZeroDivisionError

    all_sent_bytes = node._reader.read()
    assert b"UpdateMade" not in all_sent_bytes
    np.testing.assert_array_equal(flatten_weights(model), trained_N)


@pytest.mark.parametrize(("last_steps", "is_sent"), [(1, False), (2, True)])
def test_a_very_short_update_stays_out_of_a_secure_sum(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: LogCaptureFixture, last_steps: int, is_sent: bool
) -> None:
    """To help hide the others in the sum, a last update needs a quarter of the previous one's five steps."""
    with serve_in_background(node, flatten_weights(model)), node.join(TRAINING, tmp_path, SecureSum()) as run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=ROUND_STEPS + last_steps)

    assert node.tokens == ([ROUND_STEPS, last_steps] if is_sent else [ROUND_STEPS])
    assert ("too few to hide" in caplog.text) == (not is_sent)


def test_steps_after_the_finish_warn_once_and_are_undone(
    model: nn.Module, node: FakeNode, run: swarm.Swarm, caplog: LogCaptureFixture
) -> None:
    final_N = flatten_weights(model) / 2
    node.stop(final_N, round_number=3)

    with run:
        optimizer = run.wrap(model, MinimalSGD(model))
        train(model, optimizer, steps=3)

    np.testing.assert_array_equal(flatten_weights(model), final_N)

    # Once the loop has left the run, it may train on alone.
    train(model, optimizer, steps=1)

    assert (flatten_weights(model) != final_N).any()
    assert caplog.text.count("further steps are not shared") == 1


# --- loaded weights must never become an update, but other edits of the weights may -----------------------------------


def copy_into_parameters(model: nn.Module, checkpoint: dict) -> None:
    for name, parameter in model.named_parameters():
        parameter.data.copy_(checkpoint[name])


WAYS_TO_LOAD = {
    "whole": lambda model, checkpoint: model.load_state_dict(checkpoint),
    "assigned": lambda model, checkpoint: model.load_state_dict(checkpoint, assign=True),
    "one layer": lambda model, checkpoint: model[2].load_state_dict({"bias": checkpoint["2.bias"]}, strict=False),
    "copied": copy_into_parameters,
}


@pytest.mark.parametrize("load", WAYS_TO_LOAD.values(), ids=WAYS_TO_LOAD)
@pytest.mark.parametrize("steps_before", [0, 2, ROUND_STEPS])
def test_a_checkpoint_is_refused_at_any_moment_and_never_sent(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm, load: Callable, steps_before: int
) -> None:
    checkpoint = {name: torch.randn_like(tensor) for name, tensor in model.state_dict().items()}

    with serve_in_background(node, initial_N), run:
        optimizer = run.wrap(model, MinimalSGD(model))
        train(model, optimizer, steps=steps_before)
        load(model, checkpoint)
        for _ in range(2):  # a loop that catches the error is refused again
            with pytest.raises(ModelError, match=r"Load no weights after run\.wrap"):
                train(model, optimizer, steps=1)

    rounds_before = steps_before // ROUND_STEPS
    assert node.tokens == [ROUND_STEPS] * rounds_before


def test_a_checkpoint_loaded_after_the_last_step_is_not_sent(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm, caplog: LogCaptureFixture
) -> None:
    with serve_in_background(node, initial_N), run:
        train(model, run.wrap(model, MinimalSGD(model)), steps=2)
        model.load_state_dict({name: tensor + 1 for name, tensor in model.state_dict().items()})

    assert node.tokens == []
    assert "weights were replaced" in caplog.text
    np.testing.assert_array_equal(flatten_weights(model), initial_N)


def test_weight_clipping_and_a_moving_average_count_as_training(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm
) -> None:
    with serve_in_background(node, initial_N), run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05))
        average = pickle.loads(pickle.dumps(model))
        for _ in range(2 * ROUND_STEPS + 2):
            train(model, optimizer, steps=1)
            for parameter in model.parameters():
                parameter.data.clamp_(-0.3, 0.3)

            # Swap the average in and out again, as a loop does to evaluate it, and then update it.
            trained_weights = copy.deepcopy(model.state_dict())
            model.load_state_dict(average.state_dict())
            model.load_state_dict(trained_weights)
            average.load_state_dict(trained_weights)

    assert node.tokens == [ROUND_STEPS, ROUND_STEPS, 2]


def test_small_weight_change_after_the_first_step_counts_as_training(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm
) -> None:
    with serve_in_background(node, initial_N), run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05))
        for _ in range(ROUND_STEPS + 2):
            train(model, optimizer, steps=1)
            for parameter in model.parameters():
                parameter.data.mul_(0.9999)  # weight decay by hand

    assert node.tokens == [ROUND_STEPS, 2]


def test_copied_weights_are_refused_after_a_skipped_first_step(
    model: nn.Module, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    inner = MinimalSGD(model)
    optimizer = run.wrap(model, inner)

    for parameter in model.parameters():
        parameter.data.add_(1.0)
    optimizer.count_step()  # without an inner step, as if a GradScaler had skipped it

    with pytest.raises(ModelError, match=r"changed after run\.wrap"):
        train(model, inner, steps=1)


def test_a_loop_may_train_without_calling_step(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm
) -> None:
    with serve_in_background(node, initial_N), run:
        optimizer = run.wrap(model, MinimalSGD(model))
        for _ in range(2 * ROUND_STEPS + 2):
            compute_gradients(model)
            for parameter in model.parameters():
                parameter.data.sub_(0.01 * parameter.grad)
            optimizer.zero_grad()
            optimizer.count_step()

    assert node.tokens == [ROUND_STEPS, ROUND_STEPS, 2]


@pytest.mark.parametrize("stepped_optimizer", ["wrapper", "inner"])
def test_a_hook_may_clip_all_weights(
    model: nn.Module, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm, stepped_optimizer: str
) -> None:
    def clip_weights(*_: object) -> None:
        for parameter in model.parameters():
            parameter.data.clamp_(-0.01, 0.01)

    inner = MinimalSGD(model)
    inner.register_step_post_hook(clip_weights)

    with serve_in_background(node, initial_N), run:
        optimizer = run.wrap(model, inner)
        for _ in range(ROUND_STEPS + 2):
            if stepped_optimizer == "wrapper":
                train(model, optimizer, steps=1)
            else:
                train(model, inner, steps=1)
                optimizer.count_step()

    assert node.tokens == [ROUND_STEPS, 2]


# --- several optimizers and schedules ---------------------------------------------------------------------------------


@pytest.mark.parametrize("stepping", ["together", "closure", "by hand"])
def test_two_optimizers_make_one_update(
    model: nn.Sequential, initial_N: np.ndarray, node: FakeNode, run: swarm.Swarm, stepping: str
) -> None:
    plain_model = copy.deepcopy(model)
    plain_optimizers = make_two_optimizers(plain_model)
    for _ in range(3):
        plain_model.zero_grad()
        compute_gradients(plain_model)
        for plain_optimizer in plain_optimizers:
            plain_optimizer.step()

    def renew_gradients() -> None:
        model.zero_grad()
        compute_gradients(model)

    inner_optimizers = make_two_optimizers(model)
    with serve_in_background(node, initial_N) as bases, run:
        optimizer = run.wrap(model, inner_optimizers)
        for _ in range(3):
            renew_gradients()
            if stepping == "together":
                optimizer.step()
            elif stepping == "closure":
                optimizer.step(renew_gradients)
            else:
                for inner in inner_optimizers:
                    inner.step()
                optimizer.count_step()

    assert node.tokens == [3]
    update_N = 2 * (initial_N - bases[1])  # the fake node applies half of an update
    np.testing.assert_allclose(update_N, initial_N - flatten_weights(plain_model), atol=1e-7)


def test_a_fresh_base_clears_all_states_also_after_loading_them(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    inner_optimizers = make_two_optimizers(model)
    optimizer = run.wrap(model, inner_optimizers)
    train(model, optimizer, steps=1)
    optimizer.load_state_dict(optimizer.state_dict())
    for parameter, state in optimizer.state.items():  # Lightning does this when it moves them to a device
        optimizer.state[parameter] = dict(state)
    assert [len(inner.state) for inner in inner_optimizers] == [2, 2], "each has state for a weight and a bias"

    node.send(Base(1, is_fresh=True))
    optimizer.idle(0.0)  # this reads the node's message

    assert not any(inner.state for inner in inner_optimizers)


def test_set_rate_keeps_the_ratios_between_learning_rates(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    node.send(Base(1))
    inner_optimizers = make_two_optimizers(model)
    optimizer = run.wrap(model, inner_optimizers)

    def read_rates() -> list[float]:
        return [inner.param_groups[0]["lr"] for inner in inner_optimizers]

    # The higher rate becomes the charter's. Setting it again after a reload must not scale the rates twice.
    for _ in range(2):
        swarm.set_rate(optimizer)
        optimizer.load_state_dict(optimizer.state_dict())
        assert read_rates() == pytest.approx([TRAINING.inner_lr / 100, TRAINING.inner_lr])

    # A scheduler of PyTorch still starts from the optimizers' own rates.
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 0.5)
    assert read_rates() == pytest.approx([0.5 * 1e-5, 0.5 * 1e-3])


def test_the_runs_limits_apply_to_what_a_schedule_sets(model: nn.Module, node: FakeNode, run: swarm.Swarm) -> None:
    # The run halves weight decay. It also lets momentum lag by one step at most, which allows a beta1 of 0.5.
    node.send(Base(1, outer_step=OuterStep(weight_decay_share=0.5, max_inner_lag=1.0)))
    inner = torch.optim.AdamW(model.parameters())
    (group,) = inner.param_groups
    used_decays = []
    used_momenta = []

    def record_settings(*_: object) -> None:
        used_decays.append(group["weight_decay"])
        used_momenta.append(group["betas"][0])

    inner.register_step_post_hook(record_settings)
    optimizer = run.wrap(model, inner)

    group.update(weight_decay=0.4, betas=(0.95, 0.99))
    train(model, optimizer, steps=2)
    group.update(weight_decay=0.1, betas=(0.25, 0.99))
    train(model, optimizer, steps=2)

    assert used_decays == [0.2, 0.2, 0.05, 0.05]
    assert used_momenta == [0.5, 0.5, 0.25, 0.25]


def test_mistakes_with_several_optimizers_name_the_remedy(
    model: nn.Sequential, node: FakeNode, run: swarm.Swarm
) -> None:
    first, second = make_two_optimizers(model)

    # Wrapping no optimizer, the same one twice, or Lightning's pair of optimizers and schedulers.
    for wrong_optimizers in ([], [first, first], ([first], [])):
        with pytest.raises(UsageError, match=r"run\.wrap"):
            run.wrap(model, wrong_optimizers)

    # Wrapping them one after the other.
    node.send(Base(1))
    optimizer = run.wrap(model, second)
    with pytest.raises(UsageError, match=r"called twice.*\[first, second\]"):
        run.wrap(model, first)

    # Stepping one that was not wrapped.
    train(model, first, steps=1)
    with pytest.raises(ModelError, match="another optimizer"):
        optimizer.step()
