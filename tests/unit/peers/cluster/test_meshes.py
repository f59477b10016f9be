"""Jobs of four gloo ranks obey a scripted gateway, and the example makes the built-in trainer's steps."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM

from peers.training.muon import Muon
from tests.long import LONG, lab_after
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
from tests.unit.peers.cluster.toy_model import Toy


@pytest.fixture(scope="module")
def start() -> Iterator[StartJob]:
    with job_launcher("tests/unit/peers/cluster/mesh_jobs.py") as start:
        yield start


@LONG
@pytest.mark.parametrize("mesh", lab_after(3, ["fsdp tp", "fsdp pp", "ep", "fsdp", "hsdp", "tp", "replicas"]))
def test_weight_transfers_are_exact_on_every_mesh(start: StartJob, tmp_path: Path, mesh: str) -> None:
    gateway = start(4, tmp_path, mesh)
    model = Toy()
    gateway.assert_exact_transfers(model.checkpoint())
    elsewhere = {"fsdp pp": ["layers.0"], "ep": ["experts.1", "experts.2", "experts.3"]}.get(mesh, [])
    first = [each.flatten() for name, each in model.named_parameters() if not any(one in name for one in elsewhere)]
    assert gateway.ask("score", tokens=None)["losses"] == torch.cat(first).tolist()


def test_full_disk_on_one_rank_is_reported_and_the_job_continues(start: StartJob, tmp_path: Path) -> None:
    gateway = start(4, tmp_path, "full disk")
    gateway.next_folder()
    assert "rank 2: OSError: [Errno 28] No space" in gateway.ask_for_error("give", rows=all_rows(Toy().checkpoint()))
    assert gateway.train(0.1, 0.1)["tokens"] == 2


def test_no_rank_loads_files_that_one_cannot_see(start: StartJob, tmp_path: Path) -> None:
    gateway = start(4, tmp_path, "blind")
    weights = Toy().checkpoint()
    before = gateway.fetch(weights)
    rows = all_rows(weights)
    error = gateway.ask_for_error("add", rows=rows, files=gateway.files(select_rows(weights, rows)))
    assert "rank 2" in error
    assert "does not show" in error
    assert_same_bits(gateway.fetch(weights), before)


def _example(start: StartJob, folder: Path, text: str, ranks: int, tp: int) -> tuple[ScriptedGateway, LlamaForCausalLM]:
    torch.manual_seed(0)
    sizes = {"vocab_size": 129, "hidden_size": 16, "intermediate_size": 22, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=1, tie_word_embeddings=True, initializer_range=0.3))
    model.config.save_pretrained(folder / "model")
    (folder / "text.txt").write_text(text)
    gateway = start(ranks, folder, "--config", folder / "model/config.json", "--text", folder, "--tp", tp)
    weights = {name: each.detach() for name, each in model.named_parameters()}
    gateway.ask("check", shapes={name: each.shape for name, each in weights.items()}, fixed=[])
    gateway.send("set", weights)
    return gateway, model


def _losses(model: LlamaForCausalLM, tokens: list[int]) -> torch.Tensor:
    logits = model(torch.tensor([tokens[:-1]])).logits[0]
    return torch.nn.functional.cross_entropy(logits, torch.tensor(tokens[1:]), reduction="none")


@LONG
@pytest.mark.parametrize(("ranks", "tp"), lab_after(1, [(4, 2), (2, 2), (2, 1), (1, 1)]))
def test_the_example_scores_and_steps_like_one_process(start: StartJob, tmp_path: Path, ranks: int, tp: int) -> None:
    # One letter makes all batches equal. Queries and keys then get only rounding errors as gradients.
    gateway, model = _example(start, tmp_path, "a" * 2000, ranks, tp)
    probe = list(range(20))
    batch = [ord("a")] * (SEQUENCE_LENGTH + 1)
    assert gateway.ask("score", tokens=probe)["losses"] == pytest.approx(_losses(model, probe).tolist(), abs=1e-5)
    gateway.send("add", {"model.norm.weight": torch.ones(16)})  # FSDP must not go on with the copy that it has scored
    model.model.norm.weight.data += 1

    matrices = [each for each in model.model.layers.parameters() if each.ndim == 2]
    vectors = {"params": [each for each in model.parameters() if each.ndim == 1], "weight_decay": 0}
    adamw = torch.optim.AdamW([{"params": [model.lm_head.weight]}, vectors], 0.01, (0.9, 0.95), weight_decay=0.1)
    muon = Muon(matrices, lr=0.01, weight_decay=0.1, dtype=torch.float32, momentum=0.8)
    for _ in range(2):
        (loss := _losses(model, batch).mean()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        adamw.step()
        muon.step()
        model.zero_grad()
    status = gateway.train(0.01, 0.01)
    assert (status["tokens"], status["loss"]) == (
        2 * BATCH_SIZE * SEQUENCE_LENGTH,
        pytest.approx(loss.item(), abs=1e-4),
    )
    weights = {name: each.data for name, each in model.named_parameters() if ".q_" not in name and ".k_" not in name}
    torch.testing.assert_close(gateway.fetch(weights), weights, rtol=0, atol=2e-5)
    gateway.ask("stop", error=None)
    gateway.wait_for(lambda: gateway.status["ended"])


def test_the_example_takes_the_runs_tokenizer_and_new_batches_at_each_start(start: StartJob, tmp_path: Path) -> None:
    tokenizer = Tokenizer(models.WordLevel({f"w{token}": token for token in range(129)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokens = torch.randint(129, (2000,)).tolist()
    first_losses = set()
    for folder in (tmp_path / "first", tmp_path / "second"):
        (folder / "model").mkdir(parents=True)
        tokenizer.save(str(folder / "model/tokenizer.json"))
        gateway, model = _example(start, folder, " ".join(f"w{token}" for token in tokens), 1, 1)
        last = _losses(model, tokens[-SEQUENCE_LENGTH - 1 :]).mean().item()
        assert gateway.ask("score", tokens=None)["losses"][-1] == pytest.approx(last, abs=1e-5)
        first_losses.add(gateway.train(0.01)["loss"])
    assert len(first_losses) == 2
