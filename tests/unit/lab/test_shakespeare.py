"""Tests the rules of `make lab NAME=shakespeare`: what the tuning may read and finds, and how runs are judged."""

import asyncio
import math
from pathlib import Path

import numpy as np
import pytest

from tests.lab.shakespeare import report
from tests.lab.shakespeare.measuring import Outcome, Usage
from tests.lab.shakespeare.recipes import Muon
from tests.lab.shakespeare.task import Task
from tests.lab.shakespeare.tuning import SPACES, search
from tests.lab.shakespeare.verdict import judge, summarise


def runs(*losses: float, tokens: int = 1000) -> list[Outcome]:
    return [Outcome(loss=loss, tokens=tokens, usage=Usage(cpu_s=1.0)) for loss in losses]


def test_tuning_never_reads_the_scored_text(tmp_path: Path) -> None:
    text = tmp_path / "text.txt"
    text.write_bytes(b"a" * 900 + b"z" * 100)

    assert Task(text=str(text), tokens=1).split() == (b"a" * 900, b"z" * 100)
    assert Task(text=str(text), tokens=1, is_trial=True).split() == (b"a" * 810, b"a" * 90)


def test_peers_share_out_the_batches_of_one_machine_and_repeat_no_text_within_an_epoch(tmp_path: Path) -> None:
    text = tmp_path / "text.txt"
    text.write_bytes(np.random.default_rng(0).bytes(2400))  # an epoch has at least 32 sequences
    task = Task(text=str(text), tokens=1)

    of_peers = {bytes(sequence.tolist()) for peer in range(4) for sequence in next(task.batches(peer, 8))}
    of_one_machine = {bytes(sequence.tolist()) for sequence in next(task.batches(0, 32, peers=1))}

    assert of_peers == of_one_machine
    starts = sorted(map(text.read_bytes().index, of_peers))
    assert len(starts) == 32
    assert min(np.diff(starts)) == 64


def test_search_passes_a_diverged_start_and_names_a_setting_at_its_limit() -> None:
    async def loss_of(recipe: Muon) -> float:
        if recipe.rate >= 0.008:
            return math.nan
        return abs(recipe.rate - 0.002) + 1 / recipe.batch_size + abs(recipe.momentum - 0.8)

    found = asyncio.run(search(SPACES["ddp"], loss_of))

    assert found.best == Muon(batch_size=128, rate=0.002, momentum=0.8)
    assert found.at_ladders_end == ["batch_size"]


def test_worth_is_interpolated_and_counts_the_tokens_that_were_trained() -> None:
    alone = [*runs(2.4, tokens=250), *runs(2.2, tokens=500), *runs(2.0)]

    rows = summarise({"alone-nanogpt": alone, "own-loops": runs(2.05, 2.15, tokens=1250)})

    assert rows[-1].worth.replicas == pytest.approx(2 * math.sqrt(2) / 1.25)
    assert report.as_png(rows).startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("arm", "reference", "losses", "outcome"),
    [
        ("secure", "consortium", (1.90, 1.90), "met"),
        ("secure", "consortium", (2.02, 2.04), "missed by less than the seeds' spread"),
        ("secure", "consortium", (2.06, 2.07), "missed"),
        ("simulator", "built-in", (1.90, 1.90), "missed"),
    ],
)
def test_bar_on_the_loss(arm: str, reference: str, losses: tuple[float, ...], outcome: str) -> None:
    (verdict,) = judge(summarise({arm: runs(*losses), reference: runs(2.0, 2.0)})).values()

    assert verdict.outcome == outcome
