"""Spot checks: the trainer claims exactly the sequences it trained on, and its update tells them from other text."""

import json
from collections import deque
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from benchmarks.home.charters import draft
from benchmarks.python_reference import reference_pages
from peers.data.shards.mixture import Mixture
from peers.machine.accelerator import MemoryMode
from peers.machine.device import probe
from peers.training.feed import Feed
from peers.training.spot_checks import SpotChecker
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.chain.run import Run
from swarm.charter.manifest import Reduce, Training
from swarm.corpora import mailbox
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import SpotCheck, SpotCheckFiles, chunk_slices
from swarm.node.spot_checks.verdicts import PASSING_T, SEQUENCES, t_statistics
from swarm.vector.flatten import gather, named_parameters
from tests.long import LONG
from tests.processes.commands import run_json
from tests.processes.credentials import TINY_MODEL, write_labelled_text

TRAINING = Training(batch_size=8, sequence_length=32, fragments=2)


@pytest.fixture(scope="module")
def shard(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("audited")
    (write_labelled_text(folder / "text", "ada") / "text.txt").write_text("\n".join(reference_pages()))
    run_json("corpus", "pack", folder / "text", "--out", folder / "packed", "--vocabulary", 512)
    return next((folder / "packed").glob("*.tokens.bin"))


@LONG
@pytest.mark.parametrize("memory_mode", ["float32", "lean"])
def test_update_passes_its_spot_check_and_the_previous_update_does_not(
    shard: Path, tmp_path: Path, memory_mode: MemoryMode
) -> None:
    torch.manual_seed(0)
    model = model_for(json.dumps(TINY_MODEL | {"vocab_size": 512, "hidden_size": 64, "intermediate_size": 256}))
    run = Run(
        replace(draft(model.num_parameters()), training=TRAINING, reduce=Reduce(codec="int2", chunk_elements=8192))
    )
    step = InnerStep(model, TRAINING, probe(), StepOptions(memory_mode=memory_mode))
    files = SpotCheckFiles(tmp_path)
    mailbox.write_offer(
        tmp_path, mailbox.ShardOffer(turns=(mailbox.Turn(epoch=0, shard=("text", 3), path=str(shard)),))
    )
    text = Mixture(tmp_path, TRAINING, 0)
    weights_RN = np.zeros((41, run.grid.elements), np.float32)
    auditing = SpotChecker(run, step, files, text.starts)
    tokens_T = np.fromfile(shard, np.uint16)
    with Feed(text.batches(), step.device) as feed:
        for number, weights_N in enumerate(weights_RN):
            for batch_BL in (batches := [feed.take(size) for size in (8, 8, 8, 5)]):
                step(batch_BL)
            auditing.claim(number, feed.taken)
            gather(named_parameters(model), weights_N)
    (read,) = files.claim(40).read
    assert (read.corpus, read.shard, read.token_bytes) == ("text", 3, 2)
    assert np.array_equal([tokens_T[at : at + 33] for at in read.starts], torch.cat(batches))

    starts = [*np.random.default_rng(0).integers(len(tokens_T) - 33, size=SEQUENCES), *read.starts]
    opened = wire.OpenAudit(7, 40, (0, 2, 3, 4), 2, len(starts) + 1)
    places = chunk_slices(run, opened.round, opened.chunks)
    updates = -np.diff(weights_RN[-3:], axis=0)
    parts = [tuple(bytes(run.codec.encode(update_N[at])) for at in places) for update_N in updates]
    files.give(SpotCheck(opened, parts, [*(tokens_T[at : at + 33].tobytes() for at in starts), b"\xff" * 4 * 33]))
    for _ in range(20):
        assert files.cosines() == wire.Cosines(), "half a batch at a time"
        auditing.advance()
    (before,), (own,) = (t_statistics(one[:-1, None], [len(starts)]) for one in np.array(files.cosines().rows).T)
    assert before < PASSING_T < own
    assert files.cosines().seconds > 0
    gather(named_parameters(model), weights_RN[0])
    assert np.array_equal(weights_RN[0], weights_RN[-1])


@pytest.mark.parametrize("value", [0.0, np.inf, np.nan])
def test_gradients_that_are_zero_or_have_overflowed_give_cosines_of_zero(tmp_path: Path, value: float) -> None:
    """The widths and chunks are uneven, so that tiles are padded."""
    model = model_for(json.dumps(TINY_MODEL | {"intermediate_size": 259}))
    run = Run(
        replace(draft(model.num_parameters()), training=TRAINING, reduce=Reduce(codec="int2", chunk_elements=8192))
    )
    auditing = SpotChecker(run, InnerStep(model, TRAINING, probe()), files := SpotCheckFiles(tmp_path), deque())
    for parameter in model.parameters():
        parameter.register_hook(lambda gradient: torch.full_like(gradient, value))
    parts = tuple(
        bytes(run.codec.encode(np.ones(at.stop - at.start, np.float32))) for at in chunk_slices(run, 1, (0, 1))
    )
    files.give(SpotCheck(wire.OpenAudit(7, 1, (0, 1), 1, 1), [parts], [bytes(33)]))
    auditing.advance()
    assert files.cosines().rows == ((0.0,),)
