"""Training steps under differential privacy (DP-SGD): clipping, noise, and stopping when the budget is spent.

`PerSample` computes each example's gradient alone, and clips it to a maximum norm, so that no example can move the sum
by more than that. `PrivateSteps` draws the examples and adds noise. It charges each step to the peer's *account*, a
file, and makes no step beyond the epsilon that the data's *budget* allows.
"""

import json
import secrets
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from peers.data.masks import NO_TARGET, ids_of, is_target
from peers.data.shards.replay import ReplayText
from peers.machine.accelerator import FrozenFormat
from peers.models.lora.frozen import load_adapted
from peers.models.loss import causal_loss, single_sequence_loss
from peers.models.model import build
from peers.privacy.account import ACCOUNT, Account
from peers.privacy.examples import find_examples
from peers.privacy.gradients import PerSample, noisy_mean
from peers.privacy.keystream import Keystream
from peers.training.accumulation import enable_activation_checkpointing, return_freed_between_layers
from peers.training.private_loop import PrivateSteps, private_hyperparameters
from swarm.charter.manifest import Recipe, Training
from swarm.charter.model import Adapter
from swarm.errors import DataError, ModelError, PolicyError
from swarm.sovereignty.privacy import Budget
from swarm.storage.restores import LostPrivacy
from swarm.vector.flatten import trained_parameters
from tests.long import LONG
from tests.unit.peers.data.shard_turns import offer_replay
from tests.unit.peers.models.architectures import write_tiny_checkpoint
from tests.unit.peers.privacy.fixed_entropy import fixed_entropy

LLAMA = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "max_position_embeddings": 64,
    "tie_word_embeddings": True,
}
MIXTRAL = LLAMA | {"model_type": "mixtral", "num_local_experts": 2, "tie_word_embeddings": False}
GPT2 = {"model_type": "gpt2", "vocab_size": 256, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 32}
TRAINING = Training(batch_size=8, sequence_length=16)
EXAMPLE_LENGTH = 12
EPSILON = 8.0
ALL_BYTES = bytes(range(256))


def build_model(config: dict[str, object]) -> nn.Module:
    return build(json.dumps(config)).train()


@pytest.fixture(scope="module")
def model() -> nn.Module:
    return build_model(LLAMA)


@pytest.fixture
def per_sample(model: nn.Module) -> PerSample:
    return PerSample(model, single_sequence_loss(model))


def random_examples(count: int) -> np.ndarray:
    """Return rows of random tokens, the same ones for the same count."""
    return np.random.default_rng(count).integers(256, size=(count, EXAMPLE_LENGTH + 1))


def flat_gradient(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None])


def reference_gradient(model: nn.Module, example_L: np.ndarray) -> torch.Tensor:
    """Return one example's gradient by transformers' own loss, which ignores the label -100."""
    model.zero_grad(set_to_none=True)
    tokens_1L = torch.from_numpy(example_L[None])
    labels_1L = tokens_1L.masked_fill(~is_target(tokens_1L), -100)
    model(ids_of(tokens_1L), labels=labels_1L).loss.backward()
    return flat_gradient(model)


def exact_clipped_sum(per_sample: PerSample, examples: np.ndarray, max_norm: float) -> np.ndarray:
    """Return the clipped sum in float64, so that taking its norm adds no error."""
    return per_sample.clipped_sum(examples, max_norm).astype(np.float64)


@pytest.mark.parametrize("config", [LLAMA, MIXTRAL, GPT2], ids=["llama", "experts", "gpt2"])
def test_the_clipped_sum_is_that_of_samples_clipped_one_by_one(config: dict[str, object]) -> None:
    model = build_model(config).eval()  # without dropout
    examples = list(random_examples(7))
    examples[3] = examples[3][:5]  # a short example
    examples[4][:6] |= NO_TARGET  # one that begins with a prompt, which is not learned
    gradients = [reference_gradient(model, example_L) for example_L in examples]
    # With the median as the limit, some gradients are clipped and some are not.
    max_norm = float(np.median([gradient.norm() for gradient in gradients]))
    expected = sum(gradient * min(1.0, max_norm / float(gradient.norm())) for gradient in gradients)
    single_token = examples[0][:1]  # predicts nothing, and so adds nothing

    actual = PerSample(model, single_sequence_loss(model)).clipped_sum([*examples, single_token], max_norm)

    np.testing.assert_allclose(actual, expected.numpy(), rtol=2e-3, atol=2e-5)


@pytest.mark.parametrize("max_norm", [1e-3, 0.1, 1.0])
def test_no_single_sample_moves_the_sum_by_more_than_the_bound(per_sample: PerSample, max_norm: float) -> None:
    examples = random_examples(5)

    for example_L in examples:
        assert np.linalg.norm(exact_clipped_sum(per_sample, example_L[None], max_norm)) <= max_norm

    with_all = exact_clipped_sum(per_sample, examples, max_norm)
    without_last = exact_clipped_sum(per_sample, examples[:-1], max_norm)
    assert np.linalg.norm(with_all - without_last) <= max_norm * (1 + 1e-5)


def test_no_example_changes_the_dropout_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """If examples shared one random stream, leaving one out would change all later gradients, and break the bound."""
    model = build_model(GPT2 | {"resid_pdrop": 0.5})
    per_sample = PerSample(model, single_sequence_loss(model))
    examples = random_examples(12)
    max_norm = 0.1

    def sum_from(first: int) -> np.ndarray:
        torch.manual_seed(0)  # as in a trainer that has just built its model
        return exact_clipped_sum(per_sample, examples[first:], max_norm)

    def sum_with_known_seeds_from(first: int) -> np.ndarray:
        """Give each example its index as the seed of its dropout."""
        seeds = iter(range(first, len(examples)))
        monkeypatch.setattr(secrets, "randbits", lambda _: next(seeds))
        return sum_from(first)

    # The seeds are secret, and do not follow from torch's own.
    assert not np.array_equal(sum_from(0), sum_from(0))
    # Given the seeds, leaving out the first example changes the sum by that example alone.
    assert np.linalg.norm(sum_with_known_seeds_from(0) - sum_with_known_seeds_from(1)) <= max_norm


def test_the_bound_holds_for_millions_of_equal_values(per_sample: PerSample, monkeypatch: pytest.MonkeyPatch) -> None:
    """Summing this many squares needs more precision than float32 has."""
    elements = 2**23 + 5
    monkeypatch.setattr(per_sample, "example_gradient", lambda _: torch.full((elements,), 0.3))
    monkeypatch.setattr(per_sample, "elements", elements)

    clipped_N = exact_clipped_sum(per_sample, random_examples(1), max_norm=1.0)

    assert 0.9999 < np.linalg.norm(clipped_N) <= 1.0


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 1e30], ids=["NaN", "infinite", "its square overflows"])
def test_a_sample_whose_gradient_is_not_finite_counts_as_zero(
    per_sample: PerSample, monkeypatch: pytest.MonkeyPatch, value: float
) -> None:
    examples = random_examples(3)
    sum_without_last = per_sample.clipped_sum(examples[:-1], max_norm=0.5)
    gradients = [per_sample.example_gradient(example_L) for example_L in examples]
    gradients[-1][7] = value
    monkeypatch.setattr(per_sample, "example_gradient", lambda _: gradients.pop(0))

    np.testing.assert_array_equal(per_sample.clipped_sum(examples, max_norm=0.5), sum_without_last)


def test_noise_is_on_every_step_and_on_empty_batches_too(per_sample: PerSample) -> None:
    max_norm = 0.5
    noise_multiplier = 2.0
    expected_batch = 4

    def mean_with_fixed_noise(examples: np.ndarray) -> np.ndarray:
        return noisy_mean(
            per_sample,
            examples,
            max_norm=max_norm,
            noise_multiplier=noise_multiplier,
            expected_batch=expected_batch,
            stream=Keystream(fixed_entropy("empty")),
        )

    noise_N = mean_with_fixed_noise(random_examples(0))
    assert noise_N.std() == pytest.approx(noise_multiplier * max_norm / expected_batch, rel=0.05)

    # The sum is divided by the expected size of a batch, however many examples were drawn.
    signal_N = mean_with_fixed_noise(random_examples(6)) - noise_N
    clipped_sum_N = per_sample.clipped_sum(random_examples(6), max_norm)
    np.testing.assert_allclose(expected_batch * signal_N, clipped_sum_N, atol=1e-5)


class ModelWithNorm(nn.Module):
    """A minimal language model around the given normalisation layer."""

    def __init__(self, norm: nn.Module) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, 4)
        self.norm = norm
        self.head = nn.Linear(4, 256)

    def forward(self, input_ids: torch.Tensor, **_: object) -> object:
        hidden_BLD = self.embed(input_ids)
        normalised_BLD = self.norm(hidden_BLD.transpose(1, 2)).transpose(1, 2)
        return SimpleNamespace(logits=self.head(normalised_BLD))


def test_model_that_keeps_statistics_of_examples_is_refused() -> None:
    PerSample(ModelWithNorm(nn.Identity()), causal_loss).require_stateless_passes()

    with pytest.raises(ModelError, match=r"no noise protects its buffer norm\.running_mean"):
        PerSample(ModelWithNorm(nn.BatchNorm1d(4)), causal_loss).require_stateless_passes()


def test_length_dependent_rotary_frequencies_are_allowed() -> None:
    """LongRoPE changes a buffer when a sequence is long, but keeps nothing of that for the next pass."""
    rope = {
        "rope_type": "longrope",
        "factor": 2.0,
        "short_factor": [1.0] * 4,
        "long_factor": [2.0] * 4,
        "original_max_position_embeddings": 12,
    }
    model = build_model(LLAMA | {"rope_parameters": rope})
    per_sample = PerSample(model, single_sequence_loss(model))
    frequencies_before = model.get_buffer("model.rotary_emb.inv_freq").clone()
    per_sample.example_gradient(np.arange(20))
    assert not torch.equal(model.get_buffer("model.rotary_emb.inv_freq"), frequencies_before)

    per_sample.require_stateless_passes()


def make_private_steps(
    folder: Path, model: nn.Module, text: bytes, *, delta: float = 1e-6, noise_multiplier: float = 1.0
) -> PrivateSteps:
    """Prepare private training on the sequences of this text, with the account in `folder`."""
    (folder / "a.txt").write_bytes(text)
    budget = Budget(unit="sequence", epsilon=EPSILON, delta=delta, noise_multiplier=noise_multiplier, max_grad_norm=1.0)
    examples = find_examples([folder / "a.txt"], "sequence", TRAINING.sequence_length)
    return PrivateSteps(model, examples, TRAINING, budget, Account(folder / ACCOUNT))


@LONG
def test_training_learns_under_privacy_within_the_budget(tmp_path: Path) -> None:
    model = build_model(LLAMA)
    text = b"the quick brown fox jumps over the lazy dog. " * 3000
    steps = make_private_steps(tmp_path, model, text, noise_multiplier=0.8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-2)

    @torch.no_grad()
    def loss_on_first_sequence() -> float:
        return float(causal_loss(model, torch.tensor([list(text[: TRAINING.sequence_length + 1])])))

    assert loss_on_first_sequence() > 5.4, "guessing among 256 bytes costs 5.55"
    step_count = 0
    while steps.can_afford_one and step_count < 120 and loss_on_first_sequence() >= 4.2:
        steps.gradient()
        optimizer.step()
        step_count += 1

    assert loss_on_first_sequence() < 4.2
    spent = steps.receipt(update_steps=step_count).spent
    assert spent.steps == step_count
    assert 0 < spent.epsilon <= EPSILON


@LONG
def test_step_that_would_exceed_the_budget_is_not_made(tmp_path: Path, model: nn.Module) -> None:
    # This text has only 61 sequences, so each is drawn often, and the budget lasts for only 24 steps.
    text = ALL_BYTES * 4
    steps = make_private_steps(tmp_path, model, text)
    assert steps.steps_left == 24

    step_count = 0
    while steps.can_afford_one:
        steps.gradient()
        step_count += 1

    assert step_count == 24
    receipt = steps.receipt(update_steps=0)
    assert receipt.update_steps == 0
    assert 7.5 < receipt.spent.epsilon <= EPSILON

    restarted = make_private_steps(tmp_path, model, text)
    assert not restarted.can_afford_one
    assert restarted.receipt(update_steps=0).spent == receipt.spent


def test_replay_is_added_to_an_unchanged_private_gradient_at_no_cost_in_privacy(
    tmp_path: Path, model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.training.private_loop.Keystream", lambda: Keystream(fixed_entropy("both")))
    (tmp_path / "a.txt").write_bytes(ALL_BYTES * 40)
    examples = find_examples([tmp_path / "a.txt"], "sequence", TRAINING.sequence_length)
    budget = Budget(unit="sequence", epsilon=EPSILON, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0)
    offer_replay(tmp_path)

    def step(name: str, replay: ReplayText | None) -> tuple[np.ndarray, Account]:
        PrivateSteps(model, examples, TRAINING, budget, Account(tmp_path / name), replay=replay).gradient()
        gradient_N = torch.cat([parameter.grad.flatten() for parameter in model.parameters()])
        return gradient_N.numpy(), Account(tmp_path / name)

    private_N, account = step("alone", None)
    mixed_N, account_with_replay = step("mixed", ReplayText(tmp_path, TRAINING, seed=1))

    replay_N = PerSample(model, causal_loss).clipped_sum([np.full(TRAINING.sequence_length + 1, 7)], 1.0)
    np.testing.assert_allclose(mixed_N, 0.75 * private_N + 0.25 * replay_N, atol=1e-6)
    assert account_with_replay.charges == account.charges


def test_a_step_that_fails_after_its_charge_stays_charged(
    tmp_path: Path, model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = make_private_steps(tmp_path, model, ALL_BYTES * 40)

    def fail_to_draw(*_: object, **__: object) -> None:
        assert Account(tmp_path / ACCOUNT).steps == 1, "the charge is on the disk before anything is drawn"
        raise RuntimeError("killed")

    monkeypatch.setattr("peers.privacy.examples.PoissonSampler.draw", fail_to_draw)

    with pytest.raises(RuntimeError, match="killed"):
        steps.gradient()

    assert Account(tmp_path / ACCOUNT).steps == 1


def test_steps_that_a_restore_has_lost_are_charged_once_and_only_up_to_the_budget(
    tmp_path: Path, model: nn.Module
) -> None:
    steps = make_private_steps(tmp_path, model, ALL_BYTES * 40)
    lost = LostPrivacy(steps=3, unrecorded_steps=2)

    assert steps.charge_lost(lost) == 5
    assert steps.charge_lost(lost) == 0

    steps.charge_lost(LostPrivacy(steps=3, unrecorded_steps=10**9))

    assert not steps.can_afford_one
    assert steps.receipt(update_steps=0).spent.epsilon <= EPSILON


def test_steps_on_sequences_are_never_accounted_as_steps_on_documents(tmp_path: Path, model: nn.Module) -> None:
    make_private_steps(tmp_path, model, ALL_BYTES).gradient()

    # Switching to conversations is allowed, but does not make the account forget its unit.
    Account(tmp_path / ACCOUNT).count_in("conversation")

    with pytest.raises(PolicyError, match='write unit = "sequence"'):
        Account(tmp_path / ACCOUNT).count_in("document")


@LONG
@pytest.mark.parametrize("form", ["bf16", "nf4"])
def test_per_example_gradients_of_an_adapter_work_with_checkpointing(tmp_path: Path, form: FrozenFormat) -> None:
    """Only a LoRA adapter is trained here, and `form` is the format of the frozen weights."""
    adapter = Adapter(rank=2, alpha=4, targets=("q_proj", "down_proj"))
    model = load_adapted(write_tiny_checkpoint("llama", tmp_path), adapter, form).train()
    adapter_matrices = list(trained_parameters(model).values())
    for matrix in adapter_matrices:
        nn.init.normal_(matrix, std=0.1)
    frozen_dtypes = {name: weight.dtype for name, weight in model.named_parameters() if not weight.requires_grad}
    examples = random_examples(3)
    max_norm = 0.01  # so small that every gradient is clipped
    directions = [nn.functional.normalize(reference_gradient(model, example_L), dim=0) for example_L in examples]
    expected_N: Any = sum(max_norm * direction for direction in directions)

    # The clipped sum covers just the adapter, and is right.
    per_sample = PerSample(model, single_sequence_loss(model))
    sum_N = per_sample.clipped_sum(examples, max_norm)
    assert per_sample.elements == sum(matrix.numel() for matrix in adapter_matrices)
    np.testing.assert_allclose(sum_N, expected_N.numpy(), rtol=2e-3, atol=1e-7)

    # Saving memory changes no bit of it.
    assert enable_activation_checkpointing(model)
    return_freed_between_layers(model)
    np.testing.assert_array_equal(per_sample.clipped_sum(examples, max_norm), sum_N)

    # A whole step in bfloat16, which draws all three examples and adds next to no noise, differs only by rounding.
    (tmp_path / "a.txt").write_bytes(examples.astype(np.uint8).tobytes())
    stored_examples = find_examples([tmp_path / "a.txt"], "sequence", EXAMPLE_LENGTH)
    budget = Budget(unit="sequence", epsilon=EPSILON, delta=1e-6, noise_multiplier=1e-9, max_grad_norm=max_norm)
    training = Training(batch_size=len(examples), sequence_length=EXAMPLE_LENGTH)
    PrivateSteps(model, stored_examples, training, budget, Account(tmp_path / ACCOUNT), in_bf16=True).gradient()
    bf16_sum_N = len(examples) * flat_gradient(model)
    assert 1e-4 < (bf16_sum_N - expected_N).norm() / expected_N.norm() < 0.05

    # The frozen weights have got no gradients, and have kept their dtypes.
    assert {name: weight.dtype for name, weight in model.named_parameters() if weight.grad is None} == frozen_dtypes


def test_delta_that_would_allow_publishing_an_example_is_refused(tmp_path: Path, model: nn.Module) -> None:
    # The text has about 1,500 examples, so this delta is more than one divided by their number.
    with pytest.raises(PolicyError, match=r"fewer than 1,000 sequences.*--privacy-delta"):
        make_private_steps(tmp_path, model, ALL_BYTES * 100, delta=1e-3)


def test_empty_text_is_refused(tmp_path: Path, model: nn.Module) -> None:
    with pytest.raises(DataError, match="empty"):
        make_private_steps(tmp_path, model, b"")


def test_features_that_use_whole_gradients_are_disabled_and_reported() -> None:
    recipe = Recipe(optimizer="muon", beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=3)

    training, description = private_hyperparameters(Training(recipe=recipe, router_loss=True))

    assert training.recipe == Recipe(optimizer="muon", beta2=0.95, decays_vectors=False, warmup_steps=3)
    assert "clipping of whole gradients" in description
    assert "load balancing" in description


def test_plain_hyperparameters_stay_unless_the_user_gives_a_batch_size() -> None:
    assert private_hyperparameters(TRAINING) == (TRAINING, "under differential privacy")

    training, _ = private_hyperparameters(TRAINING, batch_size=64)
    assert training.batch_size == 64
