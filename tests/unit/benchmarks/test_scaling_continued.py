"""`tapestry bench scaling --adopt` compares a swarm with data-parallel *baselines* at continuing an open model.

A higher rate learns more of the new text but forgets more of the old, so a baseline may forget only as much as the
swarm does. To be quick, the model predicts only its most frequent tokens.
"""

import asyncio
import json
import math
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest
import torch
from torch.nn import functional
from typer.testing import CliRunner

from benchmarks.cli import app
from benchmarks.scaling import continued, continued_report, continued_task, pool, setting
from benchmarks.scaling.continued import best_loss_without_forgetting
from benchmarks.scaling.continued_task import Losses, Workload, keep_frequent, loss_of_kept
from benchmarks.scaling.worth import MAX_TRIALS
from peers.demo.text.store import Corpus
from peers.models.model import build
from swarm.charter.manifest import Nesterov
from swarm.errors import UsageError
from tests.long import LONG
from tests.unit.peers.models.checkpoints import random_sentences, write_llama_checkpoint

TINY_CONFIG = {
    "vocab_size": 300,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "initializer_range": 0.5,
}


@pytest.mark.parametrize(("kind", "is_tied"), [("gpt_neox", False), ("llama", True)])
def test_model_with_a_cut_vocabulary_reads_rare_tokens_like_the_original(kind: str, *, is_tied: bool) -> None:
    config = TINY_CONFIG | {"model_type": kind, "num_attention_heads": 1, "tie_word_embeddings": is_tied}
    original = build(json.dumps(config))
    cut = build(json.dumps(config))
    kept = 100
    tokens_by_frequency = torch.randperm(config["vocab_size"])
    text_as_ranks = torch.tensor([[3, 299, 0, 100, 99, 150, 7]])

    keep_frequent(cut, tokens_by_frequency, kept)

    # Only the kept tokens 0, 99 and 7 are predicted, each from the position before it.
    logits = original(input_ids=tokens_by_frequency[text_as_ranks]).logits[0, :, tokens_by_frequency[:kept]]
    expected_loss = functional.cross_entropy(logits[[1, 3, 5]], torch.tensor([0, 99, 7]))
    torch.testing.assert_close(loss_of_kept(cut, text_as_ranks), expected_loss)
    removed_per_matrix = (config["vocab_size"] - kept) * config["hidden_size"]
    assert original.num_parameters() - cut.num_parameters() == removed_per_matrix * (1 if is_tied else 2)


@pytest.mark.parametrize("first_rate", [1 / 8, 1.0, 16.0])
@pytest.mark.parametrize(
    ("max_old_loss", "best_new_loss"),
    [
        pytest.param(1.5, 3.5, id="between two rates"),  # the rates 1 and 2 give the new losses 5 and 2
        pytest.param(100.0, 1.0, id="the best rate forgets less than allowed"),
        pytest.param(0.0, math.inf, id="every rate forgets more"),
    ],
)
def test_a_baseline_may_forget_as_much_as_the_swarm(
    first_rate: float, max_old_loss: float, best_new_loss: float
) -> None:
    tried_rates: list[float] = []

    async def losses_at(rate: float) -> Losses:
        tried_rates.append(rate)
        return Losses(old=rate, replay=0.0, new=1 + (math.log2(rate) - 2) ** 2)

    assert asyncio.run(best_loss_without_forgetting(max_old_loss, losses_at, first_rate)) == best_new_loss
    assert len(set(tried_rates)) == len(tried_rates) <= MAX_TRIALS


@pytest.fixture
def run_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """A function that runs the command with further options, on a toy model and text, and returns its output."""
    text = tmp_path / "text"
    text.write_text("\n".join(random_sentences(random.Random(1), 40)))
    corpus = Corpus(source="made up", train={"id": text}, held_out={"id": text}, notes=(), licences={})
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(setting, "prepare", lambda *_: corpus)
    monkeypatch.setattr(continued_task, "fetch_fortunes", lambda *_: {"english": ["Fortune favours."] * 700})
    monkeypatch.setattr(continued_task, "reference_pages", lambda: ["The if statement is for conditional execution."])
    monkeypatch.setattr(pool, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    work = Workload(vocabulary=64, batch_size=4, sequence_length=16, steps=8, held_out_windows=8)
    monkeypatch.setitem(continued.WORKLOADS, "short", work)
    argv = ["scaling", "--adopt", str(write_llama_checkpoint(tmp_path / "model"))]
    return lambda *options: CliRunner().invoke(app, [*argv, *options], catch_exceptions=False).stdout


@LONG
def test_the_command_continues_a_model_with_the_hyperparameters_of_found(
    run_command: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(continued, "MAX_TRIALS", 3)

    output = run_command("--peers", "1", "--peers", "2", "--json")

    document = msgspec.json.decode(output, type=continued_report.Document)
    assert document.outer == Nesterov(lr=1.0, momentum=0.0)
    assert document.vocabulary == 64
    assert [(row.name, row.peers, row.optimizer, row.rate) for row in document.results] == [
        ("defaults", 1, "adamw", 3e-5),
        ("defaults", 2, "adamw", 3e-5),
        ("0.8", 1, "adamw", 2e-3),
        ("0.8", 2, "adamw", 2e-3),
    ]
    one_peer, two_peers = document.results[:2]
    assert one_peer.worth is None
    assert 1 <= two_peers.worth.replicas <= two_peers.worth_against_adamw.replicas <= 2
    assert all(row.seeds[0].new < document.original.new for row in document.results + document.baselines)
    assert {row.optimizer for row in document.baselines} == {"adamw", "muon"}

    # A second run gives the same results without any training.
    monkeypatch.setattr(pool, "_train", lambda job: pytest.fail(f"{job.label} is trained again"))
    assert "replay" in run_command("--peers", "1", "--peers", "2", "--out", str(tmp_path))
    saved = msgspec.json.decode((tmp_path / "scaling.json").read_bytes(), type=continued_report.Document)
    assert saved.results == document.results


def test_wrong_options_are_refused_before_any_training(
    run_command: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(setting, "Pool", lambda *_: pytest.fail("trainings have begun"))
    options_by_advice = {
        "one time": ["--language", "id", "--language", "fr"],
        "take id": ["--language", "xx"],
        "--device cpu": ["--full"],
        "context of 128 tokens": ["--size", "large"],
        "give a folder": ["--adopt", "missing"],
    }

    for advice, options in options_by_advice.items():
        with pytest.raises(UsageError, match=advice):
            run_command(*options)
