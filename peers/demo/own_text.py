"""Writes the data folder from which a member builds its own model in `tapestry demo --build`.

The folder holds text that the shared rounds never see, examples made from that text, and a policy:

    FOLDER/private/<language>.txt            text for continued pre-training
    FOLDER/instructions/<language>.jsonl     beginnings of paragraphs, with their continuations
    FOLDER/preferences/<language>.jsonl      the same, with a wrong continuation beside the right one
    FOLDER/held-out/<language>.txt           text to score with, in every language of the pilot
    FOLDER/policy.toml

Everything but the held-out text is labelled `private`, bound to the member's jurisdiction, and allowed only for a
Sovereign Build, which is the member's own fine-tuning of the Shared Base. The peers of the shared rounds use a
different folder. The examples are real paragraphs that were cut in two, so nobody wrote them as answers.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from peers.demo.settings import HELD_OUT_BYTES
from peers.demo.text.regions import PilotRegion, make_dataset_table, write_policy
from peers.demo.text.store import Corpus
from swarm.errors import PolicyError
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.uses import Use

KEEP_ONE_IN = 4
"""A member keeps one line in this many of each language's text back for its own model."""

# A prompt, its answer and the end token together fit into a sequence of 256 tokens.
PROMPT_BYTES = 64
ANSWER_BYTES = 160
_MAX_EXAMPLES_PER_LANGUAGE = 1000

_STAGES = (
    ("cpt", "private", {"steps": 60, "batch_size": 8, "learning_rate": 2.5e-4}),
    ("sft", "instructions", {"steps": 30, "batch_size": 8, "learning_rate": 3e-4}),
    ("dpo", "preferences", {"steps": 20, "batch_size": 4, "learning_rate": 1e-4}),
)
"""The stages of the recipe, each as (name, kind of data, hyperparameters).

The learning rates are low because a small model forgets fast. On a base trained for few rounds, continued pre-training
at 7e-4 made another language worse than the quality check allows, and preferences at 5e-4 undid the first stage's gain.
"""

Example = dict[str, str]


@dataclass(frozen=True)
class OwnTextRules:
    """The rules for a member's own text, and for the held-out text that it scores with."""

    home: str
    """The jurisdiction in which the member's machines are located."""
    restrictions: Mapping[str, Restrictions]
    """For each language, the restrictions on the source text from which the member's files are made."""
    dp: DpRules | None
    """The `[dp]` table for the folder's policy."""


def require_readable_everywhere(restrictions_by_region: Mapping[str, Restrictions]) -> None:
    """Check that every region may read the held-out text of the others, because it scores its model on all of it.

    Raises:
        PolicyError: A region's text is bound to a jurisdiction.
    """
    for region, restrictions in restrictions_by_region.items():
        if restrictions.residency is not None:
            jurisdictions = ", ".join(sorted(restrictions.residency)) or "no place"
            raise PolicyError(
                f"--build scores every region's own model on the held-out text of all of them; that of {region} is "
                f"{restrictions.label}, and bound to {jurisdictions}"
            )


def write_own_folder(kept: Corpus, region: PilotRegion, rules: OwnTextRules, folder: Path, seed: int) -> None:
    """Write the data folder of a member's own build. Each file is at least as restricted as its source text.

    Args:
        kept: A corpus whose training text is the part that was kept out of the shared rounds.
    """
    paragraphs = {language: kept.train[language].read_text("utf-8").splitlines() for language in region.jurisdictions}
    datasets: list[dict[str, object]] = []
    for language in paragraphs:
        _write_training_files(folder, language, paragraphs, seed)
        for kind, suffix in (("private", "txt"), ("instructions", "jsonl"), ("preferences", "jsonl")):
            datasets.append(_describe_file(kept, rules, language, kind, suffix, Label.PRIVATE, Use.SOVEREIGN_BUILD))

    for language, path in kept.held_out.items():
        _write_file(folder / "held-out" / f"{language}.txt", read_scored_text(path))
        label = rules.restrictions[language].label
        datasets.append(_describe_file(kept, rules, language, "held-out", "txt", label, Use.EVALUATION))

    isolation_levels = [restrictions.isolation for restrictions in rules.restrictions.values()]
    strictest_isolation = max(isolation_levels, key=LEVELS.index)
    write_policy(folder, datasets, strictest_isolation, rules.dp)


def make_recipe(languages: Sequence[str]) -> dict[str, Any]:
    """Return the content of a member's recipe file: three short stages, all adapters so that they can be rebased."""
    stages: list[dict[str, Any]] = []
    for name, kind, hyperparameters in _STAGES:
        datasets = [dataset_name(kind, language) for language in languages]
        stages.append({"stage": name, "data": datasets, "method": "lora", **hyperparameters})
    return {"version": 1, "stage": stages}


def read_scored_text(path: Path) -> bytes:
    """Return the part of a held-out text that models are scored on: its beginning, cut after a whole character."""
    with path.open("rb") as file:
        return file.read(HELD_OUT_BYTES).decode("utf-8", "ignore").encode()


def dataset_name(kind: str, language: str) -> str:
    """Return the name that the policy and the recipe use for the data in the subfolder `kind`."""
    if kind in ("private", "held-out"):
        return f"{kind} text, {language}"
    return f"{kind}, {language}"


def make_instructions(paragraphs: Sequence[str], rng: random.Random) -> Iterator[Example]:
    """Yield paragraphs in random order, each cut into a beginning (`prompt`) and its continuation (`completion`)."""
    candidates = [paragraph for paragraph in paragraphs if len(paragraph.encode()) > 2 * PROMPT_BYTES]
    rng.shuffle(candidates)
    for paragraph in candidates[:_MAX_EXAMPLES_PER_LANGUAGE]:
        prompt = truncate_text(paragraph, PROMPT_BYTES)
        answer = truncate_text(paragraph[len(prompt) :], ANSWER_BYTES)
        if prompt and answer.strip():
            yield {"prompt": prompt, "completion": answer}


def make_preferences(
    instructions: Sequence[Example], foreign_paragraphs: Sequence[str], rng: random.Random
) -> Iterator[Example]:
    """Yield the instructions as preference pairs, each with a wrong answer beside the right one.

    The wrong answer is text in another language or, if there is none, the right answer with its words shuffled.
    """
    for example in instructions:
        answer = example["completion"]
        if foreign_paragraphs:
            wrong_answer = truncate_text(rng.choice(foreign_paragraphs), len(answer.encode()))
        else:
            wrong_answer = _shuffle_words(answer, rng)
        if wrong_answer.strip() and wrong_answer != answer:
            yield {"prompt": example["prompt"], "chosen": answer, "rejected": wrong_answer}


def truncate_text(text: str, limit_bytes: int) -> str:
    """Return the longest prefix that fits into `limit_bytes`, cut at a space if its second half contains one."""
    if len(text.encode()) <= limit_bytes:
        return text
    prefix = text.encode()[:limit_bytes].decode("utf-8", "ignore")
    last_space = prefix.rfind(" ")
    if last_space > len(prefix) // 2:
        return prefix[:last_space]
    return prefix


def _write_training_files(folder: Path, language: str, paragraphs: Mapping[str, Sequence[str]], seed: int) -> None:
    """Write one language's private text, instructions and preferences, given the region's paragraphs by language."""
    foreign_paragraphs: list[str] = []
    for other_language in paragraphs:
        if other_language != language:
            foreign_paragraphs.extend(paragraphs[other_language])

    rng = random.Random(f"{seed} {language}")
    instructions = list(make_instructions(paragraphs[language], rng))
    private_text = "".join(f"{paragraph}\n" for paragraph in paragraphs[language])
    _write_file(folder / "private" / f"{language}.txt", private_text.encode())

    preferences = list(make_preferences(instructions, foreign_paragraphs, rng))
    encoder = msgspec.json.Encoder()
    _write_file(folder / "instructions" / f"{language}.jsonl", encoder.encode_lines(instructions))
    _write_file(folder / "preferences" / f"{language}.jsonl", encoder.encode_lines(preferences))


def _shuffle_words(text: str, rng: random.Random) -> str:
    """Return the text with its words in random order, or its characters if it has no spaces between words."""
    if " " in text.strip():
        separator = " "
        parts = text.split()
    else:
        separator = ""
        parts = list(text)
    rng.shuffle(parts)
    return separator.join(parts)


def _describe_file(
    corpus: Corpus, rules: OwnTextRules, language: str, kind: str, suffix: str, label: Label, use: Use
) -> dict[str, object]:
    """Return the policy's `[[dataset]]` table for the file `<kind>/<language>.<suffix>`."""
    restrictions = replace(rules.restrictions[language], label=label, uses=frozenset({use}))
    file = f"{kind}/{language}.{suffix}"
    return make_dataset_table(corpus, restrictions, language, dataset_name(kind, language), file, rules.home)


def _write_file(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
