"""Writes the folder for a member's own model: text that no shared round sees, examples made from it, and a policy.

    FOLDER/private/<language>.txt            for continued pre-training
    FOLDER/instructions/<language>.jsonl     beginnings of paragraphs, with their continuations
    FOLDER/preferences/<language>.jsonl      the same, with a wrong continuation beside the right one
    FOLDER/held-out/<language>.txt           in every language of the pilot, to score with
    FOLDER/policy.toml

All but the held-out text is labelled `private`, allowed for a Sovereign Build alone, and bound to the member's
jurisdiction. The peers of the shared rounds get another folder. The examples are real paragraphs, cut in two; nobody
wrote them as answers.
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
"""One line in so many of each language's text is kept for the member's own model."""
PROMPT_BYTES, ANSWER_BYTES = 64, 160
"""An example and its end mark fit into a sequence of 256 tokens."""
_MAX_EXAMPLES = 1000
"""Limit for each language."""
_STAGES = (
    ("cpt", "private", {"steps": 60, "batch_size": 8, "learning_rate": 2.5e-4}),
    ("sft", "instructions", {"steps": 30, "batch_size": 8, "learning_rate": 3e-4}),
    ("dpo", "preferences", {"steps": 20, "batch_size": 4, "learning_rate": 1e-4}),
)
"""The rates are low because a small model forgets fast. On a base of few rounds, continued pre-training at 7e-4 made
another language worse than the gate allows, and preferences at 5e-4 undid the gain of the pre-training."""

Example = dict[str, str]


@dataclass(frozen=True)
class OwnTextRules:
    """Restrictions on a member's own text, and on the text that it scores with."""

    home: str
    """The jurisdiction where the member's machines stand."""
    bound: Mapping[str, Restrictions]
    """By language, the restrictions on the text that the member's files are made from."""
    dp: DpRules | None


def require_readable_everywhere(bound: Mapping[str, Restrictions]) -> None:
    """Raises PolicyError if a region's held-out text is bound to a place: all regions score their models on it."""
    for region, binding in bound.items():
        if binding.residency is not None:
            where = ", ".join(sorted(binding.residency)) or "no place"
            raise PolicyError(
                f"--build scores every region's own model on the held-out text of all of them; that of {region} is "
                f"{binding.label}, and bound to {where}"
            )


def write_own_folder(kept: Corpus, region: PilotRegion, own: OwnTextRules, folder: Path, seed: int) -> None:
    """Writes the folder of a member's own build. Each file is at least as restricted as the text it is made from."""
    lines = {language: kept.train[language].read_text("utf-8").splitlines() for language in region.jurisdictions}
    datasets: list[dict[str, object]] = []
    for language, text in lines.items():
        others = [line for other, theirs in lines.items() if other != language for line in theirs]
        draw = random.Random(f"{seed} {language}")
        instructions = list(make_instructions(text, draw))
        _write(folder / "private" / f"{language}.txt", "".join(f"{line}\n" for line in text).encode())
        preferences = list(make_preferences(instructions, others, draw))
        for what, examples in (("instructions", instructions), ("preferences", preferences)):
            _write(folder / what / f"{language}.jsonl", msgspec.json.Encoder().encode_lines(examples))
        for what, file in (("private", "txt"), ("instructions", "jsonl"), ("preferences", "jsonl")):
            datasets.append(_dataset(kept, own, language, what, file, Label.PRIVATE, Use.SOVEREIGN_BUILD))
    for language, path in kept.held_out.items():
        _write(folder / "held-out" / f"{language}.txt", read_scored_text(path))
        label = own.bound[language].label
        datasets.append(_dataset(kept, own, language, "held-out", "txt", label, Use.EVALUATION))
    write_policy(folder, datasets, max((each.isolation for each in own.bound.values()), key=LEVELS.index), own.dp)


def make_recipe(languages: Sequence[str]) -> dict[str, Any]:
    """The content of a member's recipe file: three short stages, each an adapter, so that all can be rebased."""
    stages = [
        {"stage": name, "data": [dataset_name(data, language) for language in languages], "method": "lora", **settings}
        for name, data, settings in _STAGES
    ]
    return {"version": 1, "stage": stages}


def read_scored_text(path: Path) -> bytes:
    """The beginning of a held-out text, up to a whole character: the part that models are scored on."""
    with path.open("rb") as file:
        return file.read(HELD_OUT_BYTES).decode("utf-8", "ignore").encode()


def dataset_name(what: str, language: str) -> str:
    """The name of a data set in the policy."""
    return f"{what} text, {language}" if what in ("private", "held-out") else f"{what}, {language}"


def make_instructions(paragraphs: Sequence[str], draw: random.Random) -> Iterator[Example]:
    """Real paragraphs in random order, each cut into a beginning (`prompt`) and its continuation (`completion`)."""
    chosen = [text for text in paragraphs if len(text.encode()) > 2 * PROMPT_BYTES]
    draw.shuffle(chosen)
    for text in chosen[:_MAX_EXAMPLES]:
        prompt = truncate_text(text, PROMPT_BYTES)
        answer = truncate_text(text[len(prompt) :], ANSWER_BYTES)
        if prompt and answer.strip():
            yield {"prompt": prompt, "completion": answer}


def make_preferences(instructions: Sequence[Example], others: Sequence[str], draw: random.Random) -> Iterator[Example]:
    """Adds a wrong answer to each example: text in another language, or the right answer's own words in disorder."""
    for example in instructions:
        answer = example["completion"]
        wrong = truncate_text(draw.choice(others), len(answer.encode())) if others else _disordered(answer, draw)
        if wrong.strip() and wrong != answer:
            yield {"prompt": example["prompt"], "chosen": answer, "rejected": wrong}


def truncate_text(text: str, limit_bytes: int) -> str:
    """The longest beginning of a text that fits, cut at a space if its second half has one."""
    if len(text.encode()) <= limit_bytes:
        return text
    cut = text.encode()[:limit_bytes].decode("utf-8", "ignore")
    space = cut.rfind(" ")
    return cut[:space] if space > len(cut) // 2 else cut


def _disordered(text: str, draw: random.Random) -> str:
    joint = " " if " " in text.strip() else ""
    parts = text.split() if joint else list(text)
    draw.shuffle(parts)
    return joint.join(parts)


def _dataset(
    corpus: Corpus, own: OwnTextRules, language: str, what: str, suffix: str, label: Label, use: Use
) -> dict[str, object]:
    bound = replace(own.bound[language], label=label, uses=frozenset({use}))
    return make_dataset_table(
        corpus, bound, language, dataset_name(what, language), f"{what}/{language}.{suffix}", own.home
    )


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
