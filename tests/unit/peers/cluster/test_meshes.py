"""Cluster jobs of several processes obey their gateway, however they split the model among their ranks.

A *mesh* is such a split, for example by FSDP together with tensor parallelism (tp). `mesh_jobs.py` is the script that
the ranks run, and the test gives them orders through a `ScriptedGateway`. The last tests run examples/cluster_job.py,
and compare it with plain training in one process.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM

from peers.training.muon import Muon
from tests.long import LONG, lab_after
from tests.unit.peers.cluster import rank_server
from tests.unit.peers.cluster.scripted_gateway import (
    BATCH_SIZE,
    SEQUENCE_LENGTH,
    ScriptedGateway,
    StartJob,
    all_rows,
    assert_same_bits,
    job_launcher,
    select_rows,
)
from tests.unit.peers.cluster.toy_model import ToyModel

RANKS = 4
NOT_ON_FIRST_RANK = {"fsdp pp": ("layers.0",), "ep": ("experts.1", "experts.2", "experts.3")}
"""The modules that only other ranks hold, under pipeline and expert parallelism."""
VOCABULARY = 129
HIDDEN_SIZE = 16
LEARNING_RATE = 0.01


@pytest.fixture(scope="module")
def start_job(forked_python: list[str]) -> Iterator[StartJob]:
    with job_launcher("tests/unit/peers/cluster/mesh_jobs.py", [*forked_python, rank_server.__name__]) as start:
        yield start


@LONG
@pytest.mark.parametrize("mesh", lab_after(3, ["fsdp tp", "fsdp pp", "ep", "fsdp", "hsdp", "tp", "replicas"]))
def test_weight_transfers_are_exact_on_every_mesh(start_job: StartJob, tmp_path: Path, mesh: str) -> None:
    gateway = start_job(RANKS, tmp_path, mesh)
    model = ToyModel()

    gateway.assert_exact_transfers(model.checkpoint())

    # In place of losses, this job answers with the weights of its first rank, as torch itself gathers them.
    first_rank_weights = gateway.ask("score", tokens=None)["losses"]
    expected: list[float] = []
    for name, parameter in model.named_parameters():
        if not any(module in name for module in NOT_ON_FIRST_RANK.get(mesh, ())):
            expected += parameter.flatten().tolist()
    assert first_rank_weights == expected


def test_ranks_read_their_boxes_in_the_background_without_losing_a_bit(start_job: StartJob, tmp_path: Path) -> None:
    gateway = start_job(RANKS, tmp_path, "fsdp tp")
    change = ToyModel().checkpoint()
    rows = {name: (stop // 3, stop) for name, (_, stop) in all_rows(change).items()}
    expected = gateway.fetch(like=change)
    for name, values in select_rows(change, rows).items():
        select_rows(expected, rows)[name].add_(values)

    # The steps change nothing, since their rate is zero.
    gateway.ask("train", first_step=0, rates=[0.0] * 10_000, weight_decay_share=1.0, most_lag=None)
    gateway.ask("add", rows=rows, files=gateway.write_tensors(select_rows(change, rows)), in_background=True)

    assert_same_bits(gateway.fetch(like=change), expected)


def test_full_disk_on_one_rank_is_reported_and_the_job_continues(start_job: StartJob, tmp_path: Path) -> None:
    gateway = start_job(RANKS, tmp_path, "full disk")
    gateway.make_tensor_folder()

    error = gateway.ask_for_error("give", rows=all_rows(ToyModel().checkpoint()))

    assert "rank 2: OSError: [Errno 28] No space" in error
    assert gateway.train(0.1, 0.1)["tokens"] == 2, "two steps of one token each"


def test_no_rank_loads_files_that_one_cannot_see(start_job: StartJob, tmp_path: Path) -> None:
    gateway = start_job(RANKS, tmp_path, "blind")
    change = ToyModel().checkpoint()
    weights_before = gateway.fetch(like=change)
    rows = all_rows(change)

    error = gateway.ask_for_error("add", rows=rows, files=gateway.write_tensors(select_rows(change, rows)))

    assert "rank 2" in error
    assert "does not show" in error
    assert_same_bits(gateway.fetch(like=change), weights_before)


def start_example(
    start_job: StartJob, folder: Path, text: str, *, ranks: int, tp_degree: int, model_type: str = "llama"
) -> tuple[ScriptedGateway, Any]:
    """Start the example job on a tiny model. Return its gateway, and a model in this process with the same weights."""
    torch.manual_seed(0)
    config = AutoConfig.for_model(
        model_type,
        vocab_size=VOCABULARY,
        hidden_size=HIDDEN_SIZE,
        intermediate_size=22,
        num_attention_heads=2,
        num_key_value_heads=2,
        head_dim=HIDDEN_SIZE // 2,
        num_hidden_layers=1,
        tie_word_embeddings=True,
        initializer_range=0.3,
    )
    model = AutoModelForCausalLM.from_config(config)
    model.config.save_pretrained(folder / "model")
    (folder / "text.txt").write_text(text)

    gateway = start_job(ranks, folder, "--config", folder / "model/config.json", "--text", folder, "--tp", tp_degree)
    weights = {name: parameter.detach() for name, parameter in model.named_parameters()}
    gateway.ask("check", shapes={name: tensor.shape for name, tensor in weights.items()}, fixed=[])
    gateway.send("set", weights)
    return gateway, model


def token_losses(model: Any, tokens: list[int]) -> torch.Tensor:
    logits = model(torch.tensor([tokens[:-1]])).logits[0]
    return torch.nn.functional.cross_entropy(logits, torch.tensor(tokens[1:]), reduction="none")


def train_in_this_process(model: Any, tokens: list[int], steps: int) -> float:
    """Train with the hyperparameters that the scripted gateway announces, and return the last step's loss."""
    matrices = [parameter for parameter in model.model.layers.parameters() if parameter.ndim == 2]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim == 1]
    adamw_groups = [{"params": [model.lm_head.weight]}, {"params": vectors, "weight_decay": 0}]
    adamw = torch.optim.AdamW(adamw_groups, lr=LEARNING_RATE, betas=(0.9, 0.95), weight_decay=0.1)
    muon = Muon(matrices, lr=LEARNING_RATE, weight_decay=0.1, dtype=torch.float32, momentum=0.8)

    losses: list[float] = []
    for _ in range(steps):
        loss = token_losses(model, tokens).mean()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)
        adamw.step()
        muon.step()
        model.zero_grad()
        losses.append(loss.item())
    return losses[-1]


@LONG
@pytest.mark.parametrize(
    ("ranks", "tp_degree", "model_type"),
    lab_after(1, [(4, 2, "qwen3"), (4, 2, "llama"), (2, 2, "llama"), (2, 1, "qwen3"), (1, 1, "llama")]),
)
def test_the_example_scores_and_steps_like_one_process(
    start_job: StartJob, tmp_path: Path, ranks: int, tp_degree: int, model_type: str
) -> None:
    # A text of one letter makes all batches equal, whichever part of it a rank reads.
    gateway, model = start_example(
        start_job, tmp_path, "a" * 2000, ranks=ranks, tp_degree=tp_degree, model_type=model_type
    )
    sequence = [ord("a")] * (SEQUENCE_LENGTH + 1)

    # The job scores tokens as the model here does.
    probe_tokens = list(range(20))
    job_losses = gateway.ask("score", tokens=probe_tokens)["losses"]
    assert job_losses == pytest.approx(token_losses(model, probe_tokens).tolist(), abs=1e-5)

    # A weight changes after the scoring, so FSDP must not train with the copy that it gathered for that.
    gateway.send("add", {"model.norm.weight": torch.ones(HIDDEN_SIZE)})
    model.model.norm.weight.data += 1

    # Two steps give the same loss.
    expected_loss = train_in_this_process(model, sequence, steps=2)
    status = gateway.train(LEARNING_RATE, LEARNING_RATE)
    assert status["tokens"] == 2 * BATCH_SIZE * SEQUENCE_LENGTH
    assert status["loss"] == pytest.approx(expected_loss, abs=1e-4)

    # They also give the same weights, except for queries and keys, whose gradients on this text are rounding errors.
    expected_weights = {
        name: parameter.data for name, parameter in model.named_parameters() if ".q_" not in name and ".k_" not in name
    }
    torch.testing.assert_close(gateway.fetch(like=expected_weights), expected_weights, rtol=0, atol=2e-5)

    gateway.ask("stop", error=None)
    gateway.wait_for(lambda: gateway.status["ended"])


def test_the_example_takes_the_runs_tokenizer_and_new_batches_at_each_start(
    start_job: StartJob, tmp_path: Path
) -> None:
    tokenizer = Tokenizer(models.WordLevel({f"w{token}": token for token in range(VOCABULARY)}, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokens = torch.randint(VOCABULARY, (2000,)).tolist()
    text = " ".join(f"w{token}" for token in tokens)

    first_step_losses: list[float] = []
    for folder in (tmp_path / "first", tmp_path / "second"):
        (folder / "model").mkdir(parents=True)
        tokenizer.save(str(folder / "model/tokenizer.json"))
        gateway, model = start_example(start_job, folder, text, ranks=1, tp_degree=1)

        # The job holds out the end of the text, so its last held-out loss shows which tokens it has read.
        expected_loss = token_losses(model, tokens[-SEQUENCE_LENGTH - 1 :]).mean().item()
        assert gateway.ask("score", tokens=None)["losses"][-1] == pytest.approx(expected_loss, abs=1e-5)
        first_step_losses.append(gateway.train(LEARNING_RATE)["loss"])

    assert first_step_losses[0] != first_step_losses[1]
