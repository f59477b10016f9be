"""Finds the text that `tapestry corpus pack` is given, with its labels: a data folder, or a Hugging Face data set."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from peers.cli.corpus.labels import OPEN_LICENCES, UNNAMED_LANGUAGE, choose_labelled, open_licence, spelt_licence
from peers.data.accounting import Accounting
from peers.data.shards.pack import files_of_choice
from peers.data.shards.pieces import TextFile
from peers.data.shards.sharing import is_licence
from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.errors import UnlabelledDataError, UsageError
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_VERSION, Dataset, Policy, find_policy, read_policy
from swarm.sovereignty.uses import Use

if TYPE_CHECKING:
    from peers.founding.hub_text import HubText

_ADDRESS = re.compile(r"\s*(hf|https?):/")
_OF_CARDS = {"odc-by": "ODC-By-1.0", "gfdl": "GFDL"}
"""Open licences as the hub spells them. Wikipedia's card has the second."""


@dataclass(frozen=True)
class Source:
    name: str
    files: list[TextFile]
    rules: Policy
    accounting: Accounting
    origin: str | None = None
    """`owner/name@commit` for a data set of the hub."""


def source_of(
    typed: Path, policy: Path | None, licence: str | None, field: str | None, say: Callable[[str], None]
) -> Source:
    """The files to pack. `field` goes before the policy's. Raises TapestryError."""
    if _ADDRESS.match(str(typed)) and not os.path.isdir(typed):  # noqa: PTH112
        source = _of_hub(str(typed), policy, licence, field, say)
    else:
        choice = choose_labelled(typed, policy, licence)
        if field is not None:
            trained = [replace(file, dataset=_with_field(file.dataset, field)) for file in choice.trained]
            choice = replace(choice, trained=tuple(trained))
        source = Source(typed.absolute().name, files_of_choice(choice), choice.rules, choice.for_corpus())
    for line in source.accounting.lines:
        say(line)
    return source


def _of_hub(
    typed: str, policy: Path | None, licence: str | None, field: str | None, say: Callable[[str], None]
) -> Source:
    from peers.founding.hub_text import find

    if policy is not None and licence is not None:
        raise UsageError("--policy and --licence both label the data set: leave one out")
    rules = None if policy is None else _policy_of_one(policy)
    licence = None if licence is None else open_licence(licence)
    text = find(typed)
    rules = rules or Policy(version=POLICY_VERSION, datasets=(_by_card(text, licence, say),))
    (labels,), origin = rules.datasets, f"{text.dataset.repo}@{text.dataset.revision}"
    say(f"streaming {origin}, labelled as {labels.label}, licence {labels.licence}")
    files = text.files(labels if field is None else _with_field(labels, field))
    return Source(text.dataset.repo.partition("/")[2], files, rules, text.accounting, origin)


def _policy_of_one(path: Path) -> Policy:
    rules = read_policy(find_policy(Path(), path))
    if len(rules.datasets) != 1 or Use.SHARED_BASE not in rules.datasets[0].uses:
        raise UsageError(f"--policy: to label a data set of the hub, {path} needs one [[dataset]], for shared-base")
    return rules


def _by_card(text: "HubText", licence: str | None, say: Callable[[str], None]) -> Dataset:
    repo, label = text.dataset.repo, Label.OPEN
    carded = [_OF_CARDS.get(each.lower()) or spelt_licence(each) for each in text.licences if is_licence(each)]
    of_card = " AND ".join(carded)
    if licence is None:
        if not carded:
            raise UnlabelledDataError(
                f"the card of {repo} names no licence: give --licence ID if it is open text, or --policy FILE"
            )
        licence = of_card
        if text.is_restricted or not set(carded) <= {*OPEN_LICENCES, *_OF_CARDS.values()}:
            label = Label.CONTROLLED
            why = "is gated or private" if text.is_restricted else "has none of the usual open licences"
            say(f"{repo} {why}, so a run cannot pass it on: if its terms allow that, give --licence ID")
    elif carded and licence != of_card:
        say(f"--licence says {licence}, and the card of {repo} says {of_card}")
    is_named = len(text.languages) == 1 and re.fullmatch(r"[\w-]{1,35}", text.languages[0])
    return Dataset(
        name=repo[-MAX_NAME_CHARACTERS:],
        files=("**",),
        label=label,
        residency=UNNAMED_JURISDICTION,
        licence=licence,
        language=text.languages[0] if is_named else UNNAMED_LANGUAGE,
        uses=(Use.SHARED_BASE,),
    )


def _with_field(dataset: Dataset, field: str) -> Dataset:
    return msgspec.structs.replace(dataset, field=field)
