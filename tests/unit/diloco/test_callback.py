"""The Hugging Face Trainer callback and an Accelerate loop, tested against a fake node."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader
from transformers import AutoConfig, AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

from swarm import Swarm, TapestryCallback
from swarm.charter.manifest import RateDecay, Recipe, SecureSum, Training
from swarm.diloco.token_counter import TokenCounter
from swarm.errors import UsageError
from swarm.node.training.messages import Base, UpdateMade
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds

STEPS = 3
BATCH = 2
WINDOW = 8
ROUNDS = 3
TRAINING = Training(inner_steps=STEPS)
EXAMPLE = {"input_ids": torch.arange(WINDOW), "labels": torch.arange(WINDOW)}
pytestmark = pytest.mark.filterwarnings("default")  # warnings of Trainer are not ours


@pytest.fixture
def model():
    config = AutoConfig.for_model(
        "llama", vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2
    )
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(config)


@pytest.fixture
def node(model) -> Iterator[FakeNode]:
    node = FakeNode(flatten_weights(model).size)
    yield node
    node.close()


@pytest.fixture
def run(node: FakeNode, tmp_path: Path) -> Swarm:
    return node.join(TRAINING, tmp_path)


def arguments(folder: Path, **more: object) -> TrainingArguments:
    usual = {"max_steps": 1000, "logging_steps": 1, "save_strategy": "no", "per_device_train_batch_size": BATCH}
    return TrainingArguments(str(folder), report_to=[], use_cpu=True, disable_tqdm=True, **usual | more)


def train(model, run: Swarm, folder: Path, *others: TrainerCallback, rows=(EXAMPLE,) * 64, **more: object) -> Trainer:
    callbacks = [TapestryCallback(run), *others]
    trainer = Trainer(model, arguments(folder, **more), train_dataset=rows, eval_dataset=rows[:2], callbacks=callbacks)
    trainer.train()
    return trainer


def test_a_callback_takes_a_trainer_through_rounds(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    base_N = flatten_weights(model)
    updates = []
    callback = TapestryCallback(run)
    trainer = Trainer(model=model, args=arguments(tmp_path), train_dataset=[EXAMPLE] * 64, callbacks=[callback])
    with BackgroundScript(
        lambda: updates.extend(play_rounds(node, base_N, ROUNDS, lambda base, update, _: base - update / 2))
    ):
        trainer.train()
    assert trainer.state.global_step == ROUNDS * STEPS, "it stops when the peer is done"
    assert len(updates) == ROUNDS
    assert all(np.abs(update).max() > 0 for update in updates)
    expected = base_N.copy()
    for update in updates:
        expected -= update / 2
    np.testing.assert_allclose(flatten_weights(model), expected, atol=1e-6)
    assert callback.final_round == ROUNDS and node._trainer_socket.fileno() == -1, "it has left the run"
    made = [message for message in node.received if isinstance(message, UpdateMade)]
    assert {message.tokens for message in made} == {STEPS * BATCH * WINDOW}
    assert all(message.loss is not None for message in made[1:]), "the loss is the Trainer's last"


def test_callback_refuses_a_run_in_gradient_mode(model, node: FakeNode, tmp_path: Path) -> None:
    callback = TapestryCallback(node.join(Training(mode="gradient"), tmp_path))
    trainer = Trainer(model=model, args=arguments(tmp_path), train_dataset=[EXAMPLE] * 64, callbacks=[callback])
    with pytest.raises(UsageError, match="averages gradients"):
        trainer.train()


def test_an_accelerate_loop_takes_part_in_rounds(model, node: FakeNode, run: Swarm) -> None:
    base_N = flatten_weights(model)
    updates = []
    accelerator = Accelerator(cpu=True)
    prepared = accelerator.prepare(model)
    with BackgroundScript(
        lambda: updates.extend(play_rounds(node, base_N, ROUNDS, lambda base, update, _: base - update))
    ):
        swarm_optimizer = run.wrap(prepared, torch.optim.AdamW(prepared.parameters(), lr=1e-3))
        optimizer, loader = accelerator.prepare(swarm_optimizer, DataLoader([EXAMPLE] * 100, batch_size=BATCH))
        steps = 0
        for batch in loader:
            loss = prepared(**batch).loss
            accelerator.backward(loss)
            swarm_optimizer.report(tokens=batch["input_ids"].numel(), loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            if swarm_optimizer.is_finished:
                break
    assert steps == ROUNDS * STEPS
    assert len(updates) == ROUNDS
    assert all(np.abs(update).max() > 0 for update in updates)
    assert swarm_optimizer.final_round == ROUNDS


class StopsEarly(TrainerCallback):
    def on_evaluate(self, args, state, control, **_) -> None:
        control.should_training_stop |= state.global_step == 4


BEST = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2}
BEST |= {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
EPOCHS = {"max_steps": -1, "num_train_epochs": 2}
COUNTING = EPOCHS | {"include_num_input_tokens_seen": "all"}
"""Such a Trainer counts tokens itself, and logs its runtime with every loss."""


@pytest.mark.parametrize("options", [EPOCHS, COUNTING, BEST], ids=["epochs", "counting", "best"])
def test_a_trainer_that_ends_first_shares_its_last_step_and_holds_the_base(
    model, node: FakeNode, run: Swarm, tmp_path: Path, caplog: pytest.LogCaptureFixture, options: dict
) -> None:
    bases = []
    first_N = flatten_weights(model)
    with BackgroundScript(lambda: bases.extend(node.serve(first_N))):
        train(model, run, tmp_path, StopsEarly(), rows=[EXAMPLE] * 2 * BATCH, **options)
    assert node.tokens == [STEPS * BATCH * WINDOW, BATCH * WINDOW]
    np.testing.assert_array_equal(flatten_weights(model), bases[2])
    assert run.round == 2
    assert "lacks" not in caplog.text
    assert ("load_best_model_at_end is overruled" in caplog.text) == (options is BEST)


def test_a_trainer_that_starts_after_the_end_keeps_the_base(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    final_N = flatten_weights(model) / 2
    node.stop(final_N, 7)
    train(model, run, tmp_path)
    np.testing.assert_array_equal(flatten_weights(model), final_N)


def test_a_trainer_recovers_from_a_nan(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    class BadBatch(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_) -> None:
            if state.global_step == 1:
                model.lm_head.weight.grad.fill_(float("nan"))

    def script() -> None:
        node.receive()
        for is_fresh in (False, True):
            node.send(Base(1, is_fresh=is_fresh))
            updates.append(node.receive_update())
        node.stop(np.zeros(node.elements), 1)

    updates: list[np.ndarray] = []
    node.store_base(flatten_weights(model))
    with BackgroundScript(script):
        train(model, run, tmp_path, BadBatch())
    assert np.isnan(updates[0]).any()
    assert np.isfinite(updates[1]).all()
    assert updates[1].any()


def test_a_trainers_rate_follows_warm_up_amendment_and_decay(model, node: FakeNode, tmp_path: Path) -> None:
    training = Training(inner_steps=2, inner_lr=0.01, recipe=Recipe(warmup_steps=2))
    orders = [Base(1), Base(2, inner_lr=0.005), Base(3, inner_lr=0.005, lr_decay=RateDecay(from_round=2, rounds=2))]
    used: list[float] = []

    class Watch(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_) -> None:
            used.append(optimizer.param_groups[0]["lr"])

    def script() -> None:
        node.receive()
        for order in orders:
            node.send(order)
            node.receive_update()
        node.stop(np.zeros(node.elements), 3)

    node.store_base(flatten_weights(model))
    with BackgroundScript(script):
        run = node.join(training, tmp_path)
        trainer = train(model, run, tmp_path, Watch(), learning_rate=0.002, lr_scheduler_type="constant")
    assert used == pytest.approx([0.001, 0.002, 0.001, 0.001, 0.0005, 0.00025])
    assert [entry["learning_rate"] for entry in trainer.state.log_history[:-1]] == used


@pytest.mark.parametrize("order", ["random", "sequential"])
def test_a_restart_repeats_no_batch_under_secure_aggregation(model, tmp_path: Path, order: str) -> None:
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (512, WINDOW))]
    first_N = flatten_weights(model)
    seen = []
    trained = []
    model.register_forward_pre_hook(lambda _, args, kwargs: seen.append(kwargs["input_ids"]), with_kwargs=True)

    class Watch(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_) -> None:
            if model.lm_head.weight.grad is not None:
                trained.append(seen[-1].numpy().tobytes())

    for _ in range(2):
        node = FakeNode(first_N.size)
        with BackgroundScript(partial(play_rounds, node, first_N, 1, lambda base, *_: base)):
            run = node.join(TRAINING, tmp_path, SecureSum())
            train(model, run, tmp_path, Watch(), rows=rows, train_sampling_strategy=order)
        node.close()
        assert node.tokens == [STEPS * BATCH * WINDOW]
    assert len(set(trained)) == len(trained) == 2 * STEPS


def test_token_counter_counts_each_id_and_each_image_once(model) -> None:
    ids_BL = torch.ones(BATCH, WINDOW, dtype=torch.long)
    images = nn.Conv2d(3, 1, 3)
    of_text = TokenCounter(model)
    of_images = TokenCounter(images)
    model(input_ids=ids_BL)
    with torch.no_grad():
        model(input_ids=ids_BL)
    images(torch.ones(8, 3, 32, 32))
    assert (of_text.take(), of_images.take()) == (BATCH * WINDOW, 8)
    model.model(ids_BL)
    assert of_text.take() == BATCH * WINDOW, "a fused loss calls the backbone"
