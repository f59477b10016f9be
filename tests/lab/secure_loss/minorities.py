"""Measures what secure sums in one byte cost each of 16 members, of which each is alone with its language.

Run it with `make lab NAME=minorities`. Both models have a tokenizer, so some rows of their embeddings are trained by
only one member. With one seed, all trainings have the same initial weights and batches, and are compared in pairs.

Shape letters: T tokens of a language, B sequences of a batch, L tokens of a sequence.
"""

import argparse
import dataclasses
import gc
import json
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np
import torch
from msgspec.structs import replace
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.home.charters import draft
from benchmarks.scaling.training import Batch
from peers.demo.text import cleaning, debian, markup
from peers.founding.members import preset_for_members, with_members
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.models.loss import causal_loss
from peers.models.model import build
from swarm.charter.manifest import WARM_UP_SHARE, Charter, Mean, SecureSum
from swarm.charter.rules import MAX_GROUP_SIZE
from swarm.clock import thread_cpu_s
from swarm.platform.machine import tune_allocator
from tests.lab.languages.updates import MODEL
from tests.lab.secure_loss import study

LANGUAGES = ("cs", "da", "de", "el", "en", "es", "fr", "id", "it", "ja", "ko", "nl", "ro", "ru", "vi", "zh_CN")
_GUIDE = "installation-guide-amd64"
"""Debian's installation guide has the same content in all these languages."""
_MIN_PARAGRAPH_CHARACTERS = 20
_HELD_OUT_EVERY = 10
_SMALL_SHAPE = {
    "vocab_size": 4096,
    "hidden_size": 64,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
"""The new model has the pretrained one's architecture in this size, so that three seeds can train for long enough."""
_SMALL_CHUNK_ELEMENTS = 2**14
"""The new model can be cut into fragments only with chunks as small as this."""
BATCH_SIZE = 2
SEQUENCE_LENGTH = 32
DELAY_STEPS = 1
_SEQUENCES_AT_ONCE = 16
_REUSED_BYTES = 10**9
"""Mapping fresh memory for every tensor would take a fifth of the time."""

Optimizer = Literal["adamw", "muon"]


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A model, and how long it is trained and scored."""

    is_pretrained: bool
    fragments: int
    inner_steps: int
    passes: int
    held_out_tokens: int
    """The tokens of each language that are scored."""
    seeds: tuple[int, ...]


NEW = Setting(is_pretrained=False, fragments=4, inner_steps=8, passes=48, held_out_tokens=4096, seeds=(1, 2, 3))
PRETRAINED = Setting(is_pretrained=True, fragments=1, inner_steps=3, passes=4, held_out_tokens=512, seeds=(1,))


@dataclass(frozen=True)
class Experiment:
    """The trainings behind one result file. Each variant is trained in each setting, with each optimizer."""

    settings: tuple[Setting, ...]
    optimizers: tuple[Optimizer, ...]
    variants: tuple[str, ...]


EXPERIMENTS = {
    "main": Experiment((NEW, PRETRAINED), ("adamw", "muon"), ("exact", "without_floor", "with_floor")),
    # A nearly exact mean shows how much of any difference is chance.
    "control": Experiment((NEW,), ("adamw", "muon"), ("bfloat16",)),
    # The worst of 16 languages always looks worse than it is. Further seeds show whether it stays the worst.
    "replication": Experiment((dataclasses.replace(NEW, seeds=(4, 5, 6)),), ("adamw",), ("exact", "with_floor")),
}


@dataclass(frozen=True)
class Language:
    """The tokens of one language."""

    train_T: Batch
    held_out_T: Batch


def read_guide(folder: Path) -> dict[str, list[str]]:
    """Download the guide into an empty folder, and return each language's translated paragraphs."""
    debian.unpack([_GUIDE], folder, print_progress)
    paragraphs: dict[str, list[str]] = {}
    for language in LANGUAGES:
        pages = sorted((folder / "unpacked/usr/share/doc" / _GUIDE / language).glob("*.html"))
        raw = [paragraph for page in pages for paragraph in markup.paragraphs(page.read_text("utf-8"))]
        paragraphs[language] = cleaning.select(raw, min_chars=_MIN_PARAGRAPH_CHARACTERS)

    english = set(paragraphs["en"])
    for language in LANGUAGES:
        if language != "en":
            paragraphs[language] = [paragraph for paragraph in paragraphs[language] if paragraph not in english]
        random.Random(0).shuffle(paragraphs[language])
    return paragraphs


def tokenize(setting: Setting, paragraphs: dict[str, list[str]]) -> list[Language]:
    """Hold out a tenth of each language, and encode both parts. A new model's tokenizer is trained on the rest."""
    train: list[str] = []
    held_out: list[str] = []
    for texts in paragraphs.values():
        count = len(texts) // _HELD_OUT_EVERY
        held_out.append("\n".join(texts[:count]))
        train.append("\n".join(texts[count:]))

    tokenizer: Any
    if setting.is_pretrained:
        tokenizer = AutoTokenizer.from_pretrained(MODEL).backend_tokenizer
    else:
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(train, _SMALL_SHAPE["vocab_size"], show_progress=False)

    def encode(text: str) -> Batch:
        return np.array(tokenizer.encode(text).ids, np.int64)

    return [Language(encode(own), encode(unseen)) for own, unseen in zip(train, held_out, strict=True)]


def load_model(setting: Setting, seed: int) -> Any:
    """Return the pretrained model, or a new one with this seed."""
    if setting.is_pretrained:
        return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    config = json.loads(AutoConfig.from_pretrained(MODEL).to_json_string())
    return build(json.dumps(config | _SMALL_SHAPE), seed)


def founded_charter(setting: Setting, optimizer: Optimizer) -> Charter:
    """Return the charter that `found --secure --no-wait` plans for the members, with the setting's fragments."""
    members = len(LANGUAGES)
    steps = setting.passes * setting.inner_steps
    typed = RunOptions(
        aggregation="secure_sum",
        wait=False,
        inner_optimizer=optimizer,
        batch_size=BATCH_SIZE,
        sequence_length=SEQUENCE_LENGTH,
        inner_steps=setting.inner_steps,
        tokens=members * steps * BATCH_SIZE * SEQUENCE_LENGTH,
        warmup_steps=members * int(WARM_UP_SHARE * steps),
    )
    options = with_members(typed, dict.fromkeys(LANGUAGES, "DE"), ())
    drafted = draft(load_model(setting, 0).num_parameters())
    model = replace(drafted.model, checkpoint_digest="0" * 64 if setting.is_pretrained else "")
    drafted = replace(drafted, model=model, members=options.members, aggregation=SecureSum(group_size=MAX_GROUP_SIZE))
    planned = preset_for_members(HOME_LINKS).complete(drafted, options)

    training = replace(planned.training, fragments=setting.fragments)
    if setting.is_pretrained:
        return replace(planned, training=training)
    return replace(planned, training=training, reduce=replace(planned.reduce, chunk_elements=_SMALL_CHUNK_ELEMENTS))


def variants_of(charter: Charter) -> dict[str, Charter]:
    """Return the charters to compare: two plain means, and secure sums without and with the ranges' common floor."""
    assert isinstance(charter.aggregation, SecureSum)
    return {
        "exact": replace(charter, aggregation=Mean(), reduce=replace(charter.reduce, codec="float32")),
        "bfloat16": replace(charter, aggregation=Mean(), reduce=replace(charter.reduce, codec="bfloat16")),
        "without_floor": replace(charter, aggregation=replace(charter.aggregation, floor_steps=0)),
        "with_floor": charter,
    }


def train(setting: Setting, charter: Charter, languages: Sequence[Language], seed: int) -> study.Outcome:
    """Train with one member for each language, and return the Shared Base's bits per token in each."""
    model = load_model(setting, seed)
    streams = [_batches(language.train_T, (seed, member)) for member, language in enumerate(languages)]
    diloco = study.train_members(model, charter, streams, seed=seed, passes=setting.passes, delay_steps=DELAY_STEPS)
    bits = tuple(_bits_per_token(model, language.held_out_T[: setting.held_out_tokens]) for language in languages)
    return study.outcome_of(diloco, bits)


def _batches(tokens_T: Batch, seed: tuple[int, int]) -> Iterator[Batch]:
    generator = np.random.default_rng(seed)
    while True:
        starts_B = generator.integers(tokens_T.size - SEQUENCE_LENGTH, size=BATCH_SIZE)
        yield np.stack([tokens_T[start : start + SEQUENCE_LENGTH + 1] for start in starts_B])


@torch.no_grad()
def _bits_per_token(model: Any, tokens_T: Batch) -> float:
    tokens_BL = torch.from_numpy(tokens_T).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    model.eval()
    nats = sum(len(batch) * causal_loss(model, batch).item() for batch in tokens_BL.split(_SEQUENCES_AT_ONCE))
    return nats / len(tokens_BL) / math.log(2)


def _compare(
    setting: Setting, optimizer: Optimizer, languages: Sequence[Language], variants: Sequence[str]
) -> dict[str, Any]:
    """Train these variants with each seed, and return the outcomes with the settings."""
    founded = founded_charter(setting, optimizer)
    outcomes: dict[str, list[study.Outcome]] = {}
    charters = variants_of(founded)
    for name in variants:
        for seed in setting.seeds:
            outcome = train(setting, charters[name], languages, seed)
            outcomes.setdefault(name, []).append(outcome)
            print_progress(f"{optimizer}, {name}, seed {seed}: {mean(outcome.bits_by_language):.4f} bits per token")
            gc.collect()  # The trainers are part of a cycle, and take gigabytes.

    return {
        "setting": setting,
        "parameters": founded.model.parameters,
        "training": founded.training,
        "outer": founded.outer,
        "aggregation": founded.aggregation,
        **outcomes,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--experiment", choices=EXPERIMENTS, default="main")
    options = parser.parse_args()
    experiment = EXPERIMENTS[options.experiment]
    machine = fingerprint()
    torch.set_num_threads(1)
    tune_allocator(_REUSED_BYTES, 2 * _REUSED_BYTES)
    with TemporaryDirectory() as folder:
        paragraphs = read_guide(Path(folder))

    comparisons: list[dict[str, Any]] = []
    for setting in experiment.settings:
        languages = tokenize(setting, paragraphs)
        for optimizer in experiment.optimizers:
            comparisons.append(_compare(setting, optimizer, languages, experiment.variants))
            # Write after each comparison, so that an interrupted lab leaves what it has measured.
            document = {
                "machine": machine,
                "command": "make lab NAME=minorities",
                "languages": LANGUAGES,
                "delay_steps": DELAY_STEPS,
                "cpu_s": round(thread_cpu_s()),
                "comparisons": comparisons,
            }
            options.out.write_text(to_json(document) + "\n")


if __name__ == "__main__":
    main()
