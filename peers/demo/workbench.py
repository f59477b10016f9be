"""The pilot's own work with models, outside the swarm: `python -m peers.demo.workbench PARENT_PID`.

The worker reads jobs as JSON lines and answers each with one line. So slow imports happen once, and not in the pilot.

MakeTokenizer    learns a vocabulary from the pilot's text
MakeState0       makes the fresh weights that the charter names
Score            trains a base on a region's own text, if `steps` says so, and scores it on held-out text
Together         measures the cost of a privacy tier (`peers.demo.together`)

`Score` takes state 0 or the exported Shared Base. For a comparison it makes as many inner steps as the region made in
the swarm, with the same recipe.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from peers.demo.together import Together, together
from peers.founding.usual_recipe import usual_decay
from swarm.charter.manifest import Outer, Reduce
from swarm.net.lifeline import die_with_parent

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from swarm.sovereignty.files.labelling import LabelledFile

_SAMPLE_BYTES = 65_536
"""Bytes read from each file to estimate the bytes per token."""


class MakeTokenizer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Trains a tokenizer on open text of all regions. The answer is `TokenizerFacts`."""

    regions: dict[str, tuple[str, ...]]
    """Region to the labelled folders of its members."""
    vocabulary: int
    folder: str
    """Folder for the tokenizer; must not exist yet."""


class TokenizerFacts(msgspec.Struct, frozen=True, kw_only=True):
    digest: str
    config: dict[str, int]
    """The tokenizer's fields of a model's config."""
    bytes_per_token: dict[str, float]
    """Mean by region, over the text that the region trains on."""


class MakeState0(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Writes fresh weights into a file. The answer is `State0Facts`: the charter's facts about the weights."""

    config_json: str
    seed: int
    outer: Outer
    reduce: Reduce
    path: str


class State0Facts(msgspec.Struct, frozen=True, kw_only=True):
    parameters: int
    schema_digest: str
    state_digest: str


class Score(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Trains a model for `steps` inner steps and scores it. The answer is {language: bits per byte}."""

    charter: str
    base: str
    """State 0 file of the charter, or a folder that `transformers` loads."""
    files: tuple[str, ...] = ()
    """Text to train on."""
    steps: int = 0
    seed: int = 0
    held_out: dict[str, str]
    """Language to file."""
    tokenizer: str = ""
    """Folder of the tokenizer; empty if tokens are bytes."""


Job = MakeTokenizer | MakeState0 | Score | Together


def main() -> None:
    die_with_parent(int(sys.argv[1]))
    decoder = msgspec.json.Decoder(Job)
    for line in sys.stdin.buffer:
        os.write(1, msgspec.json.encode(_answer(decoder.decode(line))) + b"\n")


def _answer(job: Job) -> "TokenizerFacts | State0Facts | dict[str, float]":
    match job:
        case MakeTokenizer():
            return make_tokenizer(job)
        case MakeState0():
            return make_state0(job)
        case Score():
            return score(job)
        case Together():
            return together(job)


def make_tokenizer(job: MakeTokenizer) -> TokenizerFacts:
    """Trains the tokenizer as `tapestry corpus pack` does."""
    from peers.data.choice import choose
    from peers.data.gather import DataFile
    from peers.data.shards.pieces import TextFile
    from peers.data.shards.vocabulary import read_vocabulary, train_vocabulary
    from peers.data.tokenizer import tokenizer_digest_of
    from peers.data.tokens import config_of_tokens

    texts = {
        region: [file for folder in folders for file in choose(Path(folder), None).trained]
        for region, folders in job.regions.items()
    }
    folder = Path(job.folder)
    folder.mkdir()
    every = [TextFile.on_disk(DataFile.of(file)) for files in texts.values() for file in files]
    train_vocabulary(every, folder, job.vocabulary)
    words, boundary = read_vocabulary(folder)

    def bytes_per_token(files: "Sequence[LabelledFile]") -> float:
        tokens = 0.0
        for file in files:
            with file.path.open("rb") as text:
                sample = text.read(_SAMPLE_BYTES)
            tokens += file.size_bytes * len(words.encode(sample.decode("utf-8", "ignore"))) / len(sample)
        return sum(file.size_bytes for file in files) / tokens

    return TokenizerFacts(
        digest=tokenizer_digest_of(folder),
        config=config_of_tokens(words.size, boundary),
        bytes_per_token={region: bytes_per_token(files) for region, files in texts.items()},
    )


def make_state0(job: MakeState0) -> State0Facts:
    """Writes the fresh weights of state 0."""
    from peers.models.model import initial_state
    from peers.models.state0_file import write_state0

    state0 = initial_state(job.config_json, job.seed, job.outer, job.reduce)
    write_state0(Path(job.path), state0.base)
    return State0Facts(
        parameters=state0.parameters, schema_digest=state0.schema_digest, state_digest=state0.state_digest
    )


def score(job: Score) -> dict[str, float]:
    """Held-out bits per byte by language, after the job's inner steps."""
    import torch

    from peers.demo.practice import Practice, held_out_scores
    from peers.models.reading import read_as
    from swarm.charter import files

    torch.set_num_threads(1)
    charter = files.read(Path(job.charter)).charter
    model = _load(job, charter.model.config_json)
    reading = read_as(charter.model, model.config, job.tokenizer)
    if job.steps:
        length = charter.training.inner_steps
        rounds = -(-job.steps // length)
        # A region that lost its peer for a while made fewer steps, so the rate falls at the end of those steps.
        decay = usual_decay(rounds) if charter.lr_decay.from_round else charter.lr_decay
        sampler = reading.sampler([Path(file) for file in job.files], charter.training, job.seed)
        practice = Practice(model, charter.training, decay, sampler)
        for number in range(1, rounds + 1):
            practice.learn(number, min(length, job.steps - (number - 1) * length))
    return held_out_scores(model, reading, job.held_out, charter.training.sequence_length)


def _load(job: Score, config_json: str) -> "PreTrainedModel":
    import torch
    from transformers import AutoModelForCausalLM

    from peers.models.model import build, load_vector
    from swarm.storage.resume import read_state_zero

    base = Path(job.base)
    if base.is_dir():
        return AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    model = build(config_json)
    base_N = read_state_zero(base)
    assert base_N is not None, f"{base} is missing"
    load_vector(model, base_N)
    return model


if __name__ == "__main__":
    main()
