"""The trainer's part in *spot checks*, by which peers verify that an update stems from the text that it claims.

A peer *claims* which sequences it has trained on. A checker computes each claimed sequence's gradient, and those of
random other sequences, and takes their cosines with some chunks of the update. The update passes if a t-test shows the
claimed cosines to be higher. Here one trainer plays both roles, and the test plays its node through `SpotCheckFiles`.
"""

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
from tests.long import LONG
from tests.processes.commands import run_json
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.unit.diloco.fake_node import flatten_weights

TRAINING = Training(batch_size=8, sequence_length=32, fragments=2)
SEQUENCE_TOKENS = TRAINING.sequence_length + 1
VOCABULARY = 512
LAST_ROUND = 16
BATCH_SIZES = (8, 8, 8, 5)
"""The sizes of the steps in each round."""


@pytest.fixture(scope="module")
def english_shard(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file of real text as 16-bit tokens."""
    folder = tmp_path_factory.mktemp("corpus")
    (write_labelled_text(folder / "text", "ada") / "text.txt").write_text("\n".join(reference_pages()))
    run_json("corpus", "pack", folder / "text", "--out", folder / "packed", "--vocabulary", VOCABULARY)
    return next((folder / "packed").glob("*.tokens.bin"))


def make_run(parameters: int) -> Run:
    """Return a run that quantises updates to two bits, which leaves a checker the least to go by."""
    return Run(replace(draft(parameters), training=TRAINING, reduce=Reduce(codec="int2", chunk_elements=8192)))


def encode_chunks(run: Run, request: wire.OpenAudit, update_N: np.ndarray) -> tuple[bytes, ...]:
    """Return the chunks of the update that the request names, as they would have travelled."""
    return tuple(bytes(run.codec.encode(update_N[chunk])) for chunk in chunk_slices(run, request.round, request.chunks))


@LONG
@pytest.mark.parametrize("memory_mode", ["float32", "lean"])
def test_update_passes_its_spot_check_and_the_previous_update_does_not(
    english_shard: Path, tmp_path: Path, memory_mode: MemoryMode
) -> None:
    torch.manual_seed(0)
    model = model_for(json.dumps(TINY_MODEL | {"vocab_size": VOCABULARY, "hidden_size": 64, "intermediate_size": 256}))
    run = make_run(model.num_parameters())
    step = InnerStep(model, TRAINING, probe(), StepOptions(memory_mode=memory_mode))
    step.accumulator.micro_batch = TRAINING.batch_size  # a CPU in the lean mode would make a pass for each sequence
    files = SpotCheckFiles(tmp_path)
    turn = mailbox.Turn(epoch=0, shard=("text", 3), path=str(english_shard))
    mailbox.write_offer(tmp_path, mailbox.ShardOffer(turns=(turn,)))
    text = Mixture(tmp_path, TRAINING, seed=0)
    checker = SpotChecker(run, step, files, text.starts)

    # Train, and keep the weights after each round.
    weights_by_round: list[np.ndarray] = []
    with Feed(text.batches(), step.device) as feed:
        for round_number in range(LAST_ROUND + 1):
            batches = [feed.take(size) for size in BATCH_SIZES]
            for batch_BL in batches:
                step(batch_BL)
            checker.claim(round_number, feed.taken)
            weights_by_round.append(flatten_weights(model))
    previous_update_N = weights_by_round[-3] - weights_by_round[-2]
    last_update_N = weights_by_round[-2] - weights_by_round[-1]

    # The last round's claim names exactly the sequences of its batches.
    tokens_T = np.fromfile(english_shard, np.uint16)
    (claim,) = files.claim(LAST_ROUND).read
    assert (claim.corpus, claim.shard) == turn.shard
    assert claim.token_bytes == tokens_T.itemsize
    assert np.array_equal([tokens_T[start : start + SEQUENCE_TOKENS] for start in claim.starts], torch.cat(batches))

    # Check both updates against random sequences, the claimed ones, and a last one of invalid tokens.
    random_starts = np.random.default_rng(0).integers(len(tokens_T) - SEQUENCE_TOKENS, size=SEQUENCES)
    sequences = [tokens_T[start : start + SEQUENCE_TOKENS].tobytes() for start in (*random_starts, *claim.starts)]
    invalid_sequence = b"\xff" * 4 * SEQUENCE_TOKENS
    request = wire.OpenAudit(id=7, round=LAST_ROUND, chunks=(0, 2, 3, 4), peers=2, sequences=len(sequences) + 1)
    parts = [encode_chunks(run, request, update_N) for update_N in (previous_update_N, last_update_N)]
    files.give(SpotCheck(request, parts, [*sequences, invalid_sequence]))
    # Each call handles half a batch of sequences, and only the twentieth gives a result.
    for _ in range(20):
        assert files.cosines() == wire.Cosines()
        checker.advance()

    # The cosines have a row for each sequence, and a column for each update.
    valid_cosines = np.array(files.cosines().rows)[:-1]
    (previous_t,) = t_statistics(valid_cosines[:, [0]], [len(sequences)])
    (last_t,) = t_statistics(valid_cosines[:, [1]], [len(sequences)])
    assert previous_t < PASSING_T
    assert last_t > PASSING_T
    assert files.cosines().seconds > 0
    assert np.array_equal(flatten_weights(model), weights_by_round[-1]), "checking has changed no weight"


@pytest.mark.parametrize("gradient_value", [0.0, np.inf, np.nan])
def test_gradients_that_are_zero_or_have_overflowed_give_cosines_of_zero(tmp_path: Path, gradient_value: float) -> None:
    # With this odd width, the tiles in which the checker handles a gradient need padding.
    model = model_for(json.dumps(TINY_MODEL | {"intermediate_size": 259}))
    run = make_run(model.num_parameters())
    files = SpotCheckFiles(tmp_path)
    checker = SpotChecker(run, InnerStep(model, TRAINING, probe()), files, deque())
    for parameter in model.parameters():
        parameter.register_hook(lambda gradient: torch.full_like(gradient, gradient_value))
    request = wire.OpenAudit(id=7, round=1, chunks=(0, 1), peers=1, sequences=1)
    update_N = np.ones(model.num_parameters(), np.float32)
    files.give(SpotCheck(request, parts=[encode_chunks(run, request, update_N)], sequences=[bytes(SEQUENCE_TOKENS)]))

    checker.advance()

    assert files.cosines().rows == ((0.0,),)
