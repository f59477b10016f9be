"""The cut vocabulary, the search for a rate that forgets no more, and `bench scaling --adopt` at toy size."""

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

_CONFIG = {
    "vocab_size": 300,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "initializer_range": 0.5,
}


@pytest.mark.parametrize(("kind", "is_tied"), [("gpt_neox", False), ("llama", True)])
def test_model_with_a_cut_vocabulary_reads_rare_tokens_like_the_original(kind: str, *, is_tied: bool) -> None:
    config_json = json.dumps(_CONFIG | {"model_type": kind, "num_attention_heads": 1, "tie_word_embeddings": is_tied})
    whole = build(config_json)
    cut = build(config_json)
    order_W = torch.randperm(300)
    places_BL = torch.tensor([[3, 299, 0, 100, 99, 150, 7]])
    keep_frequent(cut, order_W, 100)
    logits_LW = whole(input_ids=order_W[places_BL]).logits[0, :, order_W[:100]]
    expected = functional.cross_entropy(logits_LW[[1, 3, 5]], torch.tensor([0, 99, 7]))
    torch.testing.assert_close(loss_of_kept(cut, places_BL), expected)
    assert whole.num_parameters() - cut.num_parameters() == 200 * 8 * (1 if is_tied else 2)


@pytest.mark.parametrize("first", [1 / 8, 1.0, 16.0])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(1.5, 3.5, id="between two rates"),
        pytest.param(100.0, 1.0, id="the best rate forgets less than allowed"),
        pytest.param(0.0, math.inf, id="every rate forgets more"),
    ],
)
def test_a_baseline_may_forget_as_much_as_the_swarm(first: float, old: float, new: float) -> None:
    tried: list[float] = []

    async def losses_at(rate: float) -> Losses:
        tried.append(rate)
        return Losses(old=rate, replay=0.0, new=1 + (math.log2(rate) - 2) ** 2)

    assert asyncio.run(best_loss_without_forgetting(old, losses_at, first)) == new
    assert len(set(tried)) == len(tried) <= MAX_TRIALS


@pytest.fixture
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """The command with a toy model and text, in this process."""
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
    return lambda *more: CliRunner().invoke(app, [*argv, *more], catch_exceptions=False).stdout


@LONG
def test_the_command_continues_a_model_with_the_recipe_of_found(
    command: Callable[..., str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(continued, "MAX_TRIALS", 3)
    document = msgspec.json.decode(command("--peers", "1", "--peers", "2", "--json"), type=continued_report.Document)
    assert (document.outer, document.vocabulary) == (Nesterov(lr=1.0, momentum=0.0), 64)
    assert [(row.name, row.peers, row.optimizer, row.rate) for row in document.results] == [
        (name, peers, "adamw", rate) for name, rate in (("defaults", 3e-5), ("0.8", 2e-3)) for peers in (1, 2)
    ]
    alone, both = document.results[:2]
    assert alone.worth is None
    assert 1 <= both.worth.replicas <= both.worth_against_adamw.replicas <= 2
    assert all(row.seeds[0].new < document.original.new for row in document.results + document.baselines)
    assert {row.optimizer for row in document.baselines} == {"adamw", "muon"}

    monkeypatch.setattr(pool, "_train", lambda job: pytest.fail(f"{job.label} is trained again"))
    assert "replay" in command("--peers", "1", "--peers", "2", "--out", str(tmp_path))
    written = msgspec.json.decode((tmp_path / "scaling.json").read_bytes(), type=continued_report.Document)
    assert written.results == document.results


def test_wrong_options_are_refused_before_any_training(
    command: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(setting, "Pool", lambda *_: pytest.fail("trainings have begun"))
    for argv, advice in (
        (["--language", "id", "--language", "fr"], "one time"),
        (["--language", "xx"], "take id"),
        (["--full"], "--device cpu"),
        (["--size", "large"], "context of 128 tokens"),
        (["--adopt", "missing"], "give a folder"),
    ):
        with pytest.raises(UsageError, match=advice):
            command(*argv)
