"""Hugging Face's `Trainer` and Accelerate take part in a run, which a fake node plays.

A `Trainer` joins through `TapestryCallback`, or by taking the wrapped optimizer like any other. In each round, it
trains from a Shared Base (`base_N`, all weights as one vector), and sends the node an update.
"""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from transformers import AutoConfig, AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

from swarm import Swarm, TapestryCallback
from swarm.charter.manifest import DeclaredOuter, RateDecay, Recipe, SecureSum, Training
from swarm.diloco.token_counter import TokenCounter
from swarm.node.training.messages import Base
from swarm.storage.local_folder import PARAMETERS_NAME, local_folder
from tests.unit.diloco.fake_node import (
    BackgroundScript,
    FakeNode,
    apply_whole_update,
    flatten_weights,
    ignore_update,
    rounds_in_background,
    serve_in_background,
)

ROUNDS = 3
INNER_STEPS = 3
BATCH_SIZE = 2
SEQUENCE_LENGTH = 8
VOCABULARY_SIZE = 64
STEP_TOKENS = BATCH_SIZE * SEQUENCE_LENGTH
ROUND_TOKENS = INNER_STEPS * STEP_TOKENS
TRAINING = Training(inner_steps=INNER_STEPS)
EXAMPLE = {"input_ids": torch.arange(SEQUENCE_LENGTH), "labels": torch.arange(SEQUENCE_LENGTH)}
DATASET = (EXAMPLE,) * 64

pytestmark = pytest.mark.filterwarnings("default")  # the Trainer's own warnings are no errors of ours


@pytest.fixture
def model():
    config = AutoConfig.for_model(
        "llama",
        vocab_size=VOCABULARY_SIZE,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(config)


@pytest.fixture
def run(node: FakeNode, tmp_path: Path) -> Swarm:
    return node.join(TRAINING, tmp_path)


def make_arguments(folder: Path, **options: object) -> TrainingArguments:
    """Return the arguments of a quiet Trainer that by default would train for much longer than the run lasts."""
    defaults = {"max_steps": 1000, "logging_steps": 1, "save_strategy": "no", "per_device_train_batch_size": BATCH_SIZE}
    return TrainingArguments(str(folder), report_to=[], use_cpu=True, disable_tqdm=True, **(defaults | options))


def train(model, run: Swarm, folder: Path, *callbacks: TrainerCallback, dataset=DATASET, **options: object) -> Trainer:
    """Run a Trainer with Tapestry's callback and any further ones, and return it."""
    trainer = Trainer(
        model,
        make_arguments(folder, **options),
        train_dataset=dataset,
        eval_dataset=dataset[:2],
        callbacks=[TapestryCallback(run), *callbacks],
    )
    trainer.train()
    return trainer


def test_a_callback_takes_a_trainer_through_rounds(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    base_N = flatten_weights(model)
    callback = TapestryCallback(run)
    trainer = Trainer(model=model, args=make_arguments(tmp_path), train_dataset=DATASET, callbacks=[callback])

    with rounds_in_background(node, base_N, rounds=ROUNDS) as updates:
        trainer.train()

    assert trainer.state.global_step == ROUNDS * INNER_STEPS, "the Trainer stops when the run ends"
    assert callback.final_round == ROUNDS
    assert node._trainer_socket.fileno() == -1, "it has left the run, which closes the socket"

    assert len(updates) == ROUNDS
    assert all(np.abs(update_N).max() > 0 for update_N in updates)
    assert node.tokens == [ROUND_TOKENS] * ROUNDS
    assert all(message.loss is not None for message in node.update_messages[1:]), "it passes on the last logged loss"

    final_N = base_N - sum(updates) / 2  # the fake node applies half of each update
    np.testing.assert_allclose(flatten_weights(model), final_N, atol=1e-6)


def test_a_callback_keeps_a_trainers_head_local(model, tmp_path: Path) -> None:
    initial_head = model.lm_head.weight.detach().clone()
    body_N = flatten_weights(model.model)

    with closing(FakeNode(body_N.size)) as node, rounds_in_background(node, body_N, rounds=1) as updates:
        callback = TapestryCallback(node.join(TRAINING, tmp_path), local=["lm_head"])
        Trainer(model=model, args=make_arguments(tmp_path), train_dataset=DATASET, callbacks=[callback]).train()

    np.testing.assert_allclose(flatten_weights(model.model), body_N - updates[0] / 2, atol=1e-6)
    assert not model.lm_head.weight.equal(initial_head)
    assert load_file(local_folder(tmp_path) / PARAMETERS_NAME)["lm_head.weight"].equal(model.lm_head.weight)


def test_a_trainer_takes_the_wrapped_optimizer_without_the_callback(model, node: FakeNode, tmp_path: Path) -> None:
    arguments = make_arguments(tmp_path, max_steps=10)  # the run ends after 8 steps

    with rounds_in_background(node, flatten_weights(model), rounds=4, outer_step=apply_whole_update) as updates:
        optimizer = node.wrap(model, torch.optim.AdamW(model.parameters(), lr=1e-3), Training(inner_steps=2))
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
        Trainer(model=model, args=arguments, train_dataset=[EXAMPLE] * 32, optimizers=(optimizer, scheduler)).train()

    assert len(updates) == 4
    assert all(np.abs(update_N).max() > 0 for update_N in updates)
    assert optimizer.is_finished


def test_a_callback_hands_over_a_trainers_gradients_and_its_schedule(model, node: FakeNode, tmp_path: Path) -> None:
    run = node.join(Training(mode="gradient", inner_steps=2), tmp_path, outer=DeclaredOuter())
    model(**{name: torch.stack([ids] * BATCH_SIZE) for name, ids in EXAMPLE.items()}).loss.backward()
    gradient_N = torch.cat([parameter.grad.flatten() for _, parameter in sorted(model.named_parameters())]).numpy()
    model.zero_grad()

    with rounds_in_background(node, flatten_weights(model), rounds=2, outer_step=ignore_update) as updates:
        train(model, run, tmp_path, max_steps=10, learning_rate=0.01, weight_decay=0.1, max_grad_norm=0)

    np.testing.assert_allclose(updates, [gradient_N] * 2, atol=1e-6, err_msg="no step has moved the weights")
    declared = [{(group.lr, group.weight_decay) for group in sent.optimizer.groups} for sent in node.update_messages]
    assert declared == [{(0.009, 0.1), (0.009, 0.0)}, {(0.007, 0.1), (0.007, 0.0)}]


def test_an_accelerate_loop_takes_part_in_rounds(model, node: FakeNode, run: Swarm) -> None:
    base_N = flatten_weights(model)
    accelerator = Accelerator(cpu=True)
    model = accelerator.prepare(model)
    steps = 0

    with rounds_in_background(node, base_N, rounds=ROUNDS, outer_step=apply_whole_update) as updates:
        swarm_optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=1e-3))
        optimizer, loader = accelerator.prepare(swarm_optimizer, DataLoader([EXAMPLE] * 100, batch_size=BATCH_SIZE))
        for batch in loader:
            loss = model(**batch).loss
            accelerator.backward(loss)
            swarm_optimizer.report(tokens=batch["input_ids"].numel(), loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            if swarm_optimizer.is_finished:
                break

    assert steps == ROUNDS * INNER_STEPS
    assert len(updates) == ROUNDS
    assert all(np.abs(update_N).max() > 0 for update_N in updates)
    assert swarm_optimizer.final_round == ROUNDS


class StopAtFourthStep(TrainerCallback):
    """Stops a Trainer that evaluates, as early stopping would."""

    def on_evaluate(self, args, state, control, **_) -> None:
        if state.global_step == 4:
            control.should_training_stop = True


TWO_EPOCHS = {"max_steps": -1, "num_train_epochs": 2}
COUNTS_TOKENS = TWO_EPOCHS | {"include_num_input_tokens_seen": "all"}
"""Such a Trainer counts tokens itself, and logs its runtime with every loss."""
LOADS_BEST_MODEL = {
    "eval_strategy": "steps",
    "save_strategy": "steps",
    "eval_steps": 2,
    "save_steps": 2,
    "load_best_model_at_end": True,
    "metric_for_best_model": "loss",
    "greater_is_better": True,  # so that an early checkpoint is the best
}


@pytest.mark.parametrize("options", [TWO_EPOCHS, COUNTS_TOKENS, LOADS_BEST_MODEL], ids=["epochs", "counting", "best"])
def test_a_trainer_that_ends_first_shares_its_last_step_and_holds_the_base(
    model, node: FakeNode, run: Swarm, tmp_path: Path, caplog: pytest.LogCaptureFixture, options: dict
) -> None:
    """Each of these Trainers ends after four steps, which is one step into the second round."""
    two_batches = [EXAMPLE] * (2 * BATCH_SIZE)

    with serve_in_background(node, flatten_weights(model)) as bases:
        train(model, run, tmp_path, StopAtFourthStep(), dataset=two_batches, **options)

    assert node.tokens == [ROUND_TOKENS, STEP_TOKENS]
    assert run.round == 2
    np.testing.assert_array_equal(flatten_weights(model), bases[2])
    assert "lacks" not in caplog.text, "there is no warning that the base lacks the last steps"
    assert ("load_best_model_at_end is overruled" in caplog.text) == (options is LOADS_BEST_MODEL)


def test_a_trainer_that_starts_after_the_end_keeps_the_base(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    final_N = flatten_weights(model) / 2
    node.stop(final_N, round_number=7)

    train(model, run, tmp_path)

    np.testing.assert_array_equal(flatten_weights(model), final_N)


def test_a_trainer_recovers_from_a_nan(model, node: FakeNode, run: Swarm, tmp_path: Path) -> None:
    node.store_base(flatten_weights(model))
    updates: list[np.ndarray] = []

    class SpoilSecondStep(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_) -> None:
            if state.global_step == 1:
                model.lm_head.weight.grad.fill_(float("nan"))

    def play_node() -> None:
        node.receive_hello()
        node.send(Base(1))
        updates.append(node.receive_update())
        node.send(Base(1, is_fresh=True))  # repeat the round, and make the optimizer forget its state
        updates.append(node.receive_update())
        node.stop(np.zeros(node.elements), round_number=1)

    with BackgroundScript(play_node):
        train(model, run, tmp_path, SpoilSecondStep())

    spoilt_N, repeated_N = updates
    assert np.isnan(spoilt_N).any()
    assert np.isfinite(repeated_N).all()
    assert repeated_N.any()


def test_a_trainers_rate_follows_warm_up_amendment_and_decay(model, node: FakeNode, tmp_path: Path) -> None:
    training = Training(inner_steps=2, inner_lr=0.01, recipe=Recipe(warmup_steps=2))
    base_messages = [
        Base(1),
        Base(2, inner_lr=0.005),  # the members have halved the rate
        Base(3, inner_lr=0.005, lr_decay=RateDecay(from_round=2, rounds=2)),
    ]
    node.store_base(flatten_weights(model))
    used_rates: list[float] = []

    class RecordRate(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_) -> None:
            used_rates.append(optimizer.param_groups[0]["lr"])

    def play_node() -> None:
        node.receive_hello()
        for message in base_messages:
            node.send(message)
            node.receive_update()
        node.stop(np.zeros(node.elements), round_number=3)

    with BackgroundScript(play_node):
        run = node.join(training, tmp_path)
        trainer = train(model, run, tmp_path, RecordRate(), learning_rate=0.002, lr_scheduler_type="constant")

    # The run's schedule scales the Trainer's own rate of 0.002.
    warming_up = [0.001, 0.002]
    halved = [0.001, 0.001]
    decaying = [0.0005, 0.00025]
    assert used_rates == pytest.approx(warming_up + halved + decaying)
    step_logs = trainer.state.log_history[:-1]  # the last entry is a summary
    assert [entry["learning_rate"] for entry in step_logs] == used_rates


@pytest.mark.parametrize("order", ["random", "sequential"])
def test_a_restart_repeats_no_batch_under_secure_aggregation(model, tmp_path: Path, order: str) -> None:
    sequences = torch.randint(VOCABULARY_SIZE, (512, SEQUENCE_LENGTH))
    dataset = [{"input_ids": ids, "labels": ids} for ids in sequences]
    base_N = flatten_weights(model)
    forward_batches = []
    trained_batches = []

    def record_forward(module, args, kwargs) -> None:
        forward_batches.append(kwargs["input_ids"])

    class RecordTrainedBatch(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_) -> None:
            if model.lm_head.weight.grad is not None:  # a skipped batch leaves no gradient
                trained_batches.append(forward_batches[-1].numpy().tobytes())

    model.register_forward_pre_hook(record_forward, with_kwargs=True)

    # The peer starts twice with the same state folder, and trains for one round each time.
    for _ in range(2):
        with (
            closing(FakeNode(base_N.size)) as node,
            rounds_in_background(node, base_N, rounds=1, outer_step=ignore_update),
        ):
            run = node.join(TRAINING, tmp_path, SecureSum())
            train(model, run, tmp_path, RecordTrainedBatch(), dataset=dataset, train_sampling_strategy=order)
        assert node.tokens == [ROUND_TOKENS]

    assert len(trained_batches) == 2 * INNER_STEPS
    assert len(set(trained_batches)) == len(trained_batches)


def test_token_counter_counts_training_but_not_evaluation(model) -> None:
    ids = torch.ones(BATCH_SIZE, SEQUENCE_LENGTH, dtype=torch.long)
    counter = TokenCounter(model)

    model(input_ids=ids)
    with torch.no_grad():
        model(input_ids=ids)

    assert counter.take() == STEP_TOKENS

    # A fused loss calls only the model's backbone.
    model.model(ids)

    assert counter.take() == STEP_TOKENS


def test_token_counter_counts_an_image_as_one_token() -> None:
    image_model = nn.Conv2d(in_channels=3, out_channels=1, kernel_size=3)
    counter = TokenCounter(image_model)
    images = torch.ones(8, 3, 32, 32)

    image_model(images)

    assert counter.take() == len(images)
