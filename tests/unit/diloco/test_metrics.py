"""A loop's own metrics: which bases are scored, how much time that takes, and what reaches the node."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.diloco.evaluation import Evaluations, Measurement, read_metrics
from swarm.diloco.ranks import ALONE
from swarm.node.training import control
from swarm.node.training.messages import LAST_ROUND, Base, Evaluated, FromTrainer, Measured, Stop, Warned, read_report
from swarm.telemetry.scores import MAX_SERIES
from tests.unit.diloco.fake_node import FakeNode, flatten_weights


class VirtualTrainer:
    """Evaluations in virtual time, whose messages have to pass the node's real parser and allowance."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fragments: int = 1) -> None:
        self.now_s = 0.0
        self.sent: list[FromTrainer] = []
        monkeypatch.setattr("swarm.diloco.evaluation.process_s", lambda: self.now_s)
        monkeypatch.setattr("swarm.node.training.measurements.process_s", lambda: self.now_s)
        monkeypatch.setattr("swarm.node.training.measurements.pause_s", self.spend)
        self._budget = control.ByteBudget(lambda: self.now_s)
        self.evaluations = Evaluations(lambda: nullcontext(nn.Identity()), self, ALONE, fragments)

    def send(self, message: FromTrainer) -> None:
        line = msgspec.json.encode(message)
        assert self._budget.spend(len(line) + 1), "the node would end this trainer"
        self.sent.append(read_report(line))

    def spend(self, seconds: float) -> None:
        self.now_s += seconds

    def add(self, metrics: Callable[[], Any], *, cost_s: float = 0.0, every: int | None = None, at: int = 0) -> None:
        def evaluate(_: nn.Module) -> list[Measurement]:
            self.spend(cost_s)
            return list(read_metrics(metrics(), higher_is_better=False))

        self.evaluations.add(evaluate, every)
        self.evaluations.run_new(at)

    def train(self, rounds: range, round_s: float = 10.0) -> None:
        for round_number in rounds:
            self.spend(round_s)
            self._budget.grant(control.BUDGET_BYTES_PER_BASE)
            self.evaluations.run_due(round_number)

    @property
    def scored_rounds(self) -> list[int]:
        return [message.round for message in self.sent if isinstance(message, Measured)]

    @property
    def warnings(self) -> list[str]:
        return [message.text for message in self.sent if isinstance(message, Warned)]


@pytest.fixture
def trainer(monkeypatch: pytest.MonkeyPatch) -> VirtualTrainer:
    return VirtualTrainer(monkeypatch)


@pytest.mark.parametrize("cost_s", [0.04, 0.3, 1.0, 7.0])
def test_all_evaluations_together_take_at_most_two_percent_of_the_time(trainer: VirtualTrainer, cost_s: float) -> None:
    for name in "abc":
        trainer.add(lambda name=name: {name: 1.0}, cost_s=cost_s)

    trainer.train(range(1, 1001))
    trainer.evaluations.answer_stop(1000)

    assert 0.005 < len(trainer.scored_rounds) * cost_s / trainer.now_s <= 0.02


@pytest.mark.parametrize("rounds", [10, 11, 16, 17, 25, 33])
def test_a_short_run_stays_within_two_percent_if_its_first_and_last_score_do(
    trainer: VirtualTrainer, rounds: int
) -> None:
    trainer.add(lambda: {"loss": 1.0}, cost_s=1.0)

    trainer.train(range(1, rounds + 1))
    trainer.evaluations.answer_stop(rounds)

    assert len(trainer.scored_rounds) / trainer.now_s <= 0.02


def test_a_late_member_soon_scores_the_same_rounds_as_the_others(trainer: VirtualTrainer) -> None:
    trainer.add(lambda: {"loss": 1.0}, cost_s=1.0, at=3)

    trainer.train(range(4, 57))

    assert trainer.scored_rounds == [3, 32, 40, 48, 56]


@pytest.mark.parametrize(("cost_s", "interval"), [(0.1, 1), (0.5, 4), (100.0, 4)])
def test_the_recorded_loss_takes_two_percent_of_the_time_but_never_lags_far(
    trainer: VirtualTrainer, cost_s: float, interval: int
) -> None:
    def evaluate(_: nn.Module) -> list[Measurement]:
        trainer.spend(cost_s)
        return [Measurement(name="loss", values=[1.0])]

    trainer.evaluations.add(evaluate, None, is_recorded=True)
    trainer.evaluations.run_new(0)

    trainer.train(range(1, 67))
    trainer.evaluations.run_for_last_record(67)

    assert trainer.scored_rounds == [*range(0, 67, interval), 67]


def test_a_given_interval_is_rounded_up_to_whole_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = VirtualTrainer(monkeypatch, fragments=3)
    trainer.add(lambda: {"loss": 1.0}, cost_s=100.0, every=5)

    trainer.train(range(1, 14))

    assert trainer.scored_rounds == [0, 6, 12]


def test_the_base_after_a_rollback_is_scored_at_once(trainer: VirtualTrainer) -> None:
    trainer.add(lambda: {"loss": 1.0}, cost_s=100.0, at=20)

    trainer.evaluations.on_rollback()
    trainer.train(range(7, 10))

    assert trainer.scored_rounds == [20, 7]


def test_a_thousand_metrics_are_cut_to_the_limit_and_never_end_the_trainer(trainer: VirtualTrainer) -> None:
    values = np.random.default_rng(0).random(100)
    trainer.add(lambda: {f"<b>[red]{'語' * 50}{index}": values for index in range(1000)}, every=1)

    trainer.train(range(1, 50), round_s=0.01)

    assert trainer.scored_rounds.count(0) == MAX_SERIES
    assert max(trainer.scored_rounds) > 0
    [warning] = trainer.warnings
    assert f'語{MAX_SERIES}" and all further ones are left out' in warning


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("f1", math.nan, '"f1" of round 0 is left out: it is NaN, infinite or not a number'),
        ("f1", [1.0, 1e300], "it is NaN, infinite or not a number"),
        ("f1", None, "not a number"),
        ("f1", [], "it has no examples"),
        ("\x1b[2J", 1.0, '"?[2J" is left out: names must have'),
        ("\ud800" * 5000, 1.0, "names must have 1 to 64 printable characters"),
    ],
    ids=["nan", "huge", "none", "empty", "escape", "long"],
)
def test_a_bad_metric_is_named_once_and_the_others_continue(
    trainer: VirtualTrainer, name: str, value: object, expected: str
) -> None:
    trainer.add(lambda: {name: value, "good": 1.0})

    trainer.train(range(1, 3))

    [warning] = trainer.warnings
    assert expected in warning
    assert trainer.scored_rounds == [0, 1, 2]


@pytest.mark.parametrize("values", [[True, False], np.array([1, 0]), torch.tensor([[1.0], [0.0]]).bfloat16()])
def test_values_may_be_lists_arrays_or_tensors(values: object) -> None:
    recall, loss = read_metrics({"recall": values, "loss": torch.tensor(2.0)}, higher_is_better="recall")

    assert (recall.values, recall.higher_is_better) == ([1.0, 0.0], True)
    assert (loss.values, loss.higher_is_better) == ([2.0], False)


def test_a_function_that_returns_no_dict_is_refused() -> None:
    with pytest.raises(TypeError, match="must return a dict"):
        list(read_metrics(2.5, higher_is_better=False))


@pytest.mark.parametrize("fragments", [1, 2])
def test_a_loop_scores_bases_without_its_own_steps_and_keeps_those(
    model: nn.Module, node: FakeNode, tmp_path: Path, fragments: int
) -> None:
    node.send_base(1, np.zeros(node.elements))  # each base's weights equal the round that has produced it
    run = node.join(Training(inner_steps=100, waits=False, fragments=fragments), tmp_path, chunk_elements=8)
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
    model[1].eval()

    def evaluate(model: nn.Module) -> dict[str, float]:
        assert not model.training
        assert not torch.is_grad_enabled()
        return {"weight": flatten_weights(model).mean()}

    def step() -> None:
        model(torch.ones(4)).sum().backward()
        optimizer.step()

    optimizer.add_metrics(evaluate, every=1)
    node.store_base(2)
    node.send(Base(3, keeps_steps=True))
    step()
    assert (flatten_weights(model) != 2).any()
    assert [layer.training for layer in model] == [True, False, True]

    node.store_base(3)
    node.send(Stop(3, LAST_ROUND, wants_scores=True))
    step()
    while not isinstance(node.receive(), Evaluated):
        pass
    run.close()

    scores = {message.round: message.pieces for message in node.received if isinstance(message, Measured)}
    assert scores == {0: (0.0,), 2: (2.0,), 3: (3.0,)}


@pytest.mark.parametrize(
    ("waits", "action", "expected"),
    [(False, "step", ["step", "score"]), (False, "idle", ["score"]), (True, "step", ["score", "step"])],
)
def test_the_built_in_trainer_steps_first_if_it_may_and_still_scores_its_first_base(
    model: nn.Module, node: FakeNode, waits: bool, action: str, expected: list[str]
) -> None:
    node.send_base(1, np.ones(node.elements))
    optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), Training(inner_steps=100, waits=waits))
    order: list[str] = []

    def evaluate(model: nn.Module) -> list[Measurement]:
        assert optimizer.base_round == 0
        assert (flatten_weights(model) == 1).all()
        order.append("score")
        return []

    optimizer.add_evaluation(evaluate, every=100)
    node.store_base(2)
    node.send(Base(2, keeps_steps=True))  # It waits for the trainer, and must not replace the first base too early.
    if action == "idle":
        optimizer.idle(0.0)
    else:
        model(torch.ones(4)).sum().backward()
        order.append("step")
        optimizer.step()

    assert order == expected
    assert optimizer.base_round == 1
