"""Per-sample gradients, clipping and noise, against those of `transformers`' own loss; private steps."""

import json
import secrets
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from peers.data.masks import NO_TARGET, ids_of, is_target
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
from swarm.vector.flatten import trained_parameters
from tests.long import LONG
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
MOE = LLAMA | {"model_type": "mixtral", "num_local_experts": 2, "tie_word_embeddings": False}
GPT2 = {"model_type": "gpt2", "vocab_size": 256, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 32}
TRAINING = Training(batch_size=8, sequence_length=16)


def model_of(config: dict[str, object]) -> nn.Module:
    model = build(json.dumps(config))
    model.train()
    return model


@pytest.fixture(scope="module")
def model() -> nn.Module:
    return model_of(LLAMA)


@pytest.fixture
def per_sample(model: nn.Module) -> PerSample:
    return PerSample(model, single_sequence_loss(model))


def batch(rows: int, length: int = 12) -> np.ndarray:
    return np.random.default_rng(rows).integers(256, size=(rows, length + 1))


def alone(model: nn.Module, row_L: np.ndarray) -> torch.Tensor:
    """One sample's gradient by the model's own loss, flat."""
    model.zero_grad(set_to_none=True)
    tokens_1L = torch.from_numpy(row_L[None])
    model(ids_of(tokens_1L), labels=tokens_1L.masked_fill(~is_target(tokens_1L), -100)).loss.backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None])


@pytest.mark.parametrize("config", [LLAMA, MOE, GPT2], ids=["llama", "experts", "gpt2"])
def test_the_clipped_sum_is_that_of_samples_clipped_one_by_one(config: dict[str, object]) -> None:
    model = model_of(config).eval()  # without dropout
    rows = list(batch(7))
    rows[3], rows[4][:6] = rows[3][:5], rows[4][:6] | NO_TARGET
    each = [alone(model, row_L) for row_L in rows]
    norm = float(np.median([gradient.norm() for gradient in each]))  # some are clipped, some are not
    expected = sum(gradient * min(1.0, norm / float(gradient.norm())) for gradient in each)
    found = PerSample(model, single_sequence_loss(model)).clipped_sum([*rows, rows[0][:1]], norm)
    np.testing.assert_allclose(found, expected.numpy(), rtol=2e-3, atol=2e-5)


@pytest.mark.parametrize("max_norm", [1e-3, 0.1, 1.0])
def test_no_single_sample_moves_the_sum_by_more_than_the_bound(per_sample: PerSample, max_norm: float) -> None:
    for row in range(5):
        sum_N = per_sample.clipped_sum(batch(5)[row : row + 1], max_norm)
        assert np.linalg.norm(sum_N.astype(np.float64)) <= max_norm
    with_all = per_sample.clipped_sum(batch(5), max_norm).astype(np.float64)
    without_last = per_sample.clipped_sum(batch(5)[:4], max_norm).astype(np.float64)
    assert np.linalg.norm(with_all - without_last) <= max_norm * (1 + 1e-5)


def test_no_example_changes_the_dropout_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    model = model_of(GPT2 | {"resid_pdrop": 0.5})
    per_sample = PerSample(model, single_sequence_loss(model))
    rows = batch(12)

    def sum_from(first: int) -> np.ndarray:
        torch.manual_seed(0)  # as in a trainer that has just built its model
        return per_sample.clipped_sum(rows[first:], 0.1).astype(np.float64)

    def with_seeds_by_record(first: int) -> np.ndarray:
        seeds = iter(range(first, len(rows)))
        monkeypatch.setattr(secrets, "randbits", lambda _: next(seeds))
        return sum_from(first)

    is_known = np.array_equal(sum_from(0), sum_from(0))
    assert np.linalg.norm(with_seeds_by_record(0) - with_seeds_by_record(1)) <= 0.1
    assert not is_known


def test_the_bound_holds_for_millions_of_equal_values(per_sample: PerSample, monkeypatch: pytest.MonkeyPatch) -> None:
    """Summing this many squares needs more precision than float32 has."""
    monkeypatch.setattr(per_sample, "example_gradient", lambda _: torch.full((2**23 + 5,), 0.3))
    monkeypatch.setattr(per_sample, "elements", 2**23 + 5)
    assert 0.9999 < np.linalg.norm(per_sample.clipped_sum(batch(1), 1.0).astype(np.float64)) <= 1.0


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 1e30])
def test_a_sample_whose_gradient_is_not_finite_counts_as_zero(
    per_sample: PerSample, monkeypatch: pytest.MonkeyPatch, value: float
) -> None:
    good = per_sample.clipped_sum(batch(3)[:2], 0.5)
    gradients = list(map(per_sample.example_gradient, batch(3)))
    gradients[2][7] = value
    monkeypatch.setattr(per_sample, "example_gradient", lambda _: gradients.pop(0))
    np.testing.assert_array_equal(per_sample.clipped_sum(batch(3), 0.5), good)


def test_noise_is_on_every_step_and_on_empty_batches_too(per_sample: PerSample) -> None:
    wanted = {"max_norm": 0.5, "noise_multiplier": 2.0, "expected_batch": 4}
    empty = noisy_mean(per_sample, batch(0), stream=Keystream(fixed_entropy("empty")), **wanted)
    assert empty.std() == pytest.approx(2.0 * 0.5 / 4, rel=0.05)
    full = noisy_mean(per_sample, batch(6), stream=Keystream(fixed_entropy("empty")), **wanted)
    # The noise is the same: the rest is the clipped sum over the expected batch, however many samples were drawn.
    np.testing.assert_allclose(4 * (full - empty), per_sample.clipped_sum(batch(6), 0.5), atol=1e-5)


class Normed(nn.Module):
    """A model with the given normalisation layer."""

    def __init__(self, norm: nn.Module) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, 4)
        self.norm = norm
        self.head = nn.Linear(4, 256)

    def forward(self, input_ids: torch.Tensor, **_: object) -> object:
        hidden_BLD = self.embed(input_ids)
        mixed_BLD = self.norm(hidden_BLD.transpose(1, 2)).transpose(1, 2)
        return type("Output", (), {"logits": self.head(mixed_BLD)})


def test_model_that_keeps_statistics_of_examples_is_refused() -> None:
    with pytest.raises(ModelError, match=r"no noise protects its buffer norm\.running_mean"):
        PerSample(Normed(nn.BatchNorm1d(4)), causal_loss).require_stateless_passes()
    PerSample(Normed(nn.Identity()), causal_loss).require_stateless_passes()


def test_length_dependent_rotary_frequencies_are_allowed() -> None:
    factors = {"short_factor": [1.0] * 4, "long_factor": [2.0] * 4, "original_max_position_embeddings": 12}
    model = model_of(LLAMA | {"rope_parameters": {"rope_type": "longrope", "factor": 2.0, **factors}})
    per_sample = PerSample(model, single_sequence_loss(model))
    short = model.get_buffer("model.rotary_emb.inv_freq").clone()
    per_sample.example_gradient(np.arange(20))
    assert not torch.equal(model.get_buffer("model.rotary_emb.inv_freq"), short)
    per_sample.require_stateless_passes()


def steps_on(folder: Path, model: nn.Module, text: bytes, **changes: object) -> PrivateSteps:
    (folder / "a.txt").write_bytes(text)
    wanted: dict[str, object] = {"epsilon": 8.0, "delta": 1e-6, "noise_multiplier": 1.0, "max_grad_norm": 1.0}
    budget = Budget(unit="sequence", **(wanted | changes))  # pyright: ignore[reportArgumentType]
    records = find_examples([folder / "a.txt"], "sequence", TRAINING.sequence_length)
    return PrivateSteps(model, records, TRAINING, budget, Account(folder / ACCOUNT))


@LONG
def test_training_learns_under_privacy_and_stops_within_the_budget(tmp_path: Path) -> None:
    model = model_of(LLAMA)
    text = b"the quick brown fox jumps over the lazy dog. " * 3000
    steps = steps_on(tmp_path, model, text, noise_multiplier=0.8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-2)
    probe = torch.from_numpy(np.frombuffer(text[:17], np.uint8).astype(np.int64)[None])
    with torch.no_grad():
        before = float(causal_loss(model, probe))
    made = 0
    while steps.can_afford_one and made < 120:
        steps.gradient()
        optimizer.step()
        made += 1
    with torch.no_grad():
        after = float(causal_loss(model, probe))
    assert before > 5.4, (before, after)
    assert after < 4.2, (before, after)
    spent = steps.receipt(made).spent
    assert spent.steps == made
    assert 0 < spent.epsilon <= 8.0


@LONG
def test_step_that_would_exceed_the_budget_is_not_made(tmp_path: Path, model: nn.Module) -> None:
    text = bytes(range(256)) * 4  # 61 sequences
    steps = steps_on(tmp_path, model, text)
    assert steps.steps_left == 24
    made = 0
    while steps.can_afford_one:
        steps.gradient()
        made += 1
    assert made == 24
    receipt = steps.receipt(0)
    assert receipt.update_steps == 0
    assert 7.5 < receipt.spent.epsilon <= 8.0
    again = steps_on(tmp_path, model, text)  # a restart: the account is as it was
    assert not again.can_afford_one
    assert again.receipt(0).spent == receipt.spent


def test_a_step_that_fails_after_its_charge_stays_charged(
    tmp_path: Path, model: nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = steps_on(tmp_path, model, bytes(range(256)) * 40)

    def fails(*_: object, **__: object) -> None:
        assert Account(tmp_path / ACCOUNT).steps == 1, "the charge is on the disk before anything is drawn"
        raise RuntimeError("killed")

    monkeypatch.setattr("peers.privacy.examples.PoissonSampler.draw", fails)
    with pytest.raises(RuntimeError, match="killed"):
        steps.gradient()
    assert Account(tmp_path / ACCOUNT).steps == 1


def test_steps_on_sequences_are_never_accounted_as_steps_on_documents(tmp_path: Path, model: nn.Module) -> None:
    steps_on(tmp_path, model, bytes(range(256))).gradient()
    Account(tmp_path / ACCOUNT).count_in("conversation")
    with pytest.raises(PolicyError, match='write unit = "sequence"'):
        Account(tmp_path / ACCOUNT).count_in("document")


@LONG
@pytest.mark.parametrize("form", ["bf16", "nf4"])
def test_per_example_gradients_of_an_adapter_work_with_checkpointing(tmp_path: Path, form: FrozenFormat) -> None:
    folder = write_tiny_checkpoint("llama", tmp_path)
    model = load_adapted(folder, Adapter(rank=2, alpha=4, targets=("q_proj", "down_proj")), form).train()
    factors = list(trained_parameters(model).values())
    for each in factors:
        nn.init.normal_(each, std=0.1)
    frozen = {name: each.dtype for name, each in model.named_parameters() if not each.requires_grad}
    expected = sum(0.01 * nn.functional.normalize(alone(model, row_L), dim=0) for row_L in batch(3))
    per_sample = PerSample(model, single_sequence_loss(model))
    kept_N = per_sample.clipped_sum(batch(3), 0.01)
    assert per_sample.elements == sum(each.numel() for each in factors)
    np.testing.assert_allclose(kept_N, expected.numpy(), rtol=2e-3, atol=1e-7)
    assert enable_activation_checkpointing(model)
    return_freed_between_layers(model)
    np.testing.assert_array_equal(per_sample.clipped_sum(batch(3), 0.01), kept_N)
    budget = Budget("sequence", 8.0, 1e-6, 1e-9, 0.01)
    (tmp_path / "a.txt").write_bytes(batch(3).astype(np.uint8).tobytes())
    records = find_examples([tmp_path / "a.txt"], "sequence", 12)
    training = Training(batch_size=3, sequence_length=12)
    PrivateSteps(model, records, training, budget, Account(tmp_path / ACCOUNT), in_bf16=True).gradient()
    rounded_N = 3 * torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])
    assert 1e-4 < (rounded_N - expected).norm() / expected.norm() < 0.05
    assert frozen == {name: each.dtype for name, each in model.named_parameters() if each.grad is None}


def test_delta_that_would_allow_publishing_an_example_is_refused(tmp_path: Path, model: nn.Module) -> None:
    with pytest.raises(PolicyError, match="delta"):
        steps_on(tmp_path, model, bytes(range(256)) * 100, delta=1e-3)
    with pytest.raises(DataError, match="empty"):
        steps_on(tmp_path, model, b"")


def test_features_that_use_whole_gradients_are_disabled_and_reported() -> None:
    recipe = Recipe(optimizer="muon", beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=3)
    training, told = private_hyperparameters(Training(recipe=recipe, router_loss=True))
    assert training.recipe == Recipe(optimizer="muon", beta2=0.95, decays_vectors=False, warmup_steps=3)
    assert "clipping of whole gradients" in told
    assert "load balancing" in told
    assert private_hyperparameters(TRAINING, 64)[0].batch_size == 64
    assert private_hyperparameters(TRAINING) == (TRAINING, "under differential privacy")
