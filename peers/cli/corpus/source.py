"""Finds the text that `tapestry corpus pack` is given, with its labels: a data folder, or a Hugging Face data set.

A folder without a policy is labelled by `--licence`, or by questions in a terminal. The labels are saved as the
folder's policy, where its owner can change them. An existing policy is never changed.
"""

import os
import re
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import tomli_w
import typer
from msgspec import structs

from peers.cli import arguments
from peers.cli.output import print_message
from peers.data.accounting import Accounting
from peers.data.choice import DataSelection, select_by_policy, select_data
from peers.data.gather import DataFile
from peers.data.policy_help import data_patterns, suggested_policy
from peers.data.shards.pack import files_to_pack
from peers.data.shards.pieces import TextFile
from peers.data.shards.sharing import is_licence
from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.charter.countries import all_codes
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.errors import StateError, UnlabelledDataError, UsageError
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, Dataset, Policy, find_policy, read_policy
from swarm.sovereignty.uses import Use
from swarm.storage.disk import replace_file
from swarm.text.escaping import is_printable

if TYPE_CHECKING:
    from peers.founding.hub_text import HubText

OPEN_LICENCES = ("CC0-1.0", "CC-BY-4.0", "CC-BY-SA-3.0", "CC-BY-SA-4.0", "ODC-By-1.0", "Apache-2.0", "MIT")
"""Usual ones for text, in SPDX's spelling. A charter compares licences letter by letter."""
UNNAMED_LANGUAGE = "und"
_LABELS = """\
  open        anybody may have the text, so a run may pass it on to its peers
  controlled  the text stays with your peers
  sovereign   the text stays with your peers, in one country
  private     not even updates leave your peers, unless the policy names a protection"""
_Answer = TypeVar("_Answer")
_ADDRESS = re.compile(r"\s*(hf|https?):/")
_OF_CARDS = {"odc-by": "ODC-By-1.0", "gfdl": "GFDL"}
"""Open licences as the hub spells them. Wikipedia's card has the second."""


@dataclass(frozen=True)
class TextSource:
    name: str
    files: list[TextFile]
    rules: Policy
    accounting: Accounting
    origin: str | None = None
    """`owner/name@commit` for a data set of the hub."""
    held_out: tuple[DataFile, ...] = ()


def find_text_source(typed: Path, policy: Path | None, licence: str | None, field: str | None) -> TextSource:
    """The files to pack. `field` goes before the policy's. Raises TapestryError."""
    if _ADDRESS.match(str(typed)) and not os.path.isdir(typed):  # noqa: PTH112
        source = _of_hub(str(typed), policy, licence, field)
    else:
        choice = select_labelled_files(typed, policy, licence)
        if field is not None:
            trained = [replace(file, dataset=structs.replace(file.dataset, field=field)) for file in choice.trained]
            choice = replace(choice, trained=tuple(trained))
        files, held_out = files_to_pack(choice), tuple(map(DataFile.of, choice.held_out))
        source = TextSource(typed.absolute().name, files, choice.rules, choice.for_corpus(), held_out=held_out)
    for line in source.accounting.lines:
        print_message(line)
    return source


def _of_hub(typed: str, policy: Path | None, licence: str | None, field: str | None) -> TextSource:
    from peers.founding.hub_text import find_dataset

    if policy is not None and licence is not None:
        raise UsageError("--policy and --licence both label the data set: leave one out")
    rules = None if policy is None else read_policy(find_policy(Path(), policy))
    if rules is not None and (len(rules.datasets) != 1 or Use.SHARED_BASE not in rules.datasets[0].uses):
        raise UsageError(f"--policy: to label a data set of the hub, {policy} needs one [[dataset]], for shared-base")
    licence = None if licence is None else parse_open_licence(licence)
    text = find_dataset(typed)
    rules = rules or Policy(version=POLICY_VERSION, datasets=(_by_card(text, licence),))
    (labels,), origin = rules.datasets, f"{text.dataset.repo}@{text.dataset.revision}"
    print_message(f"streaming {origin}, labelled as {labels.label}, licence {labels.licence}")
    files = text.files(labels if field is None else structs.replace(labels, field=field))
    return TextSource(text.dataset.repo.partition("/")[2], files, rules, text.accounting, origin)


def _by_card(text: "HubText", licence: str | None) -> Dataset:
    repo, label = text.dataset.repo, Label.OPEN
    carded = [_OF_CARDS.get(each.lower()) or normalise_licence(each) for each in text.licences if is_licence(each)]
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
            print_message(f"{repo} {why}, so a run cannot pass it on: if its terms allow that, give --licence ID")
    elif carded and licence != of_card:
        print_message(f"--licence says {licence}, and the card of {repo} says {of_card}")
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


def select_labelled_files(folder: Path, policy: Path | None, licence: str | None) -> DataSelection:
    """The files to pack, under the existing policy or else under a new one.

    Raises:
        UsageError: `licence` is none, or contradicts the existing policy.
        UnlabelledDataError: there is no policy, no licence, and no terminal to ask in.
        TapestryError: as `select_data`.
    """
    licence = None if licence is None else parse_open_licence(licence)
    if policy is not None or not folder.is_dir() or os.path.lexists(folder / POLICY_NAME):
        choice = select_data(folder, policy)
        for dataset in (file.dataset for file in choice.trained):
            if licence and (dataset.label is not Label.OPEN or dataset.licence.casefold() != licence.casefold()):
                raise UsageError(
                    f"--licence means open text under {licence}, but {choice.rules.origin} labels {dataset.name} as "
                    f"{dataset.label} under {dataset.licence}: change that file, or leave --licence out"
                )
        return choice
    if licence is None and not has_terminal():
        error = UnlabelledDataError(
            f"{folder} has no {POLICY_NAME}: data without a label is refused; give --licence ID if it is open text, or "
            "save the text above there, once it is true"
        )
        error.add_note(suggested_policy(folder, None))
        raise error
    dataset = _new_dataset(folder, licence)
    choice = select_by_policy(
        folder, Policy(version=POLICY_VERSION, datasets=(dataset,), origin=str(folder / POLICY_NAME))
    )
    try:
        print_message(_save(dataset, folder))
    except StateError as error:
        print_message(
            f"{_labelled(dataset)}, in the corpus only ({error}); --policy FILE takes a policy from another place"
        )
    return choice


def ask_for_labels(folder: Path, country: str | None, *, shows_all: bool) -> None:
    """For `tapestry join`. Without a terminal it does nothing, and the peer refuses the folder."""
    if folder.is_dir() and has_terminal():
        try:
            print_message(_save(_new_dataset(folder, None, country, shows_all=shows_all), folder))
        except StateError as error:
            print_message(f"{error}; --policy FILE takes a policy from another place")


def has_terminal() -> bool:
    return bool(sys.stdin and sys.stdin.isatty() and sys.stderr.isatty())


def _new_dataset(folder: Path, licence: str | None, country: str | None = None, *, shows_all: bool = False) -> Dataset:
    patterns = data_patterns(folder, shows_all=shows_all)
    label, residency, language = Label.OPEN, UNNAMED_JURISDICTION, UNNAMED_LANGUAGE  # no country binds open text
    if licence is None:
        print_message(f"{folder} has no {POLICY_NAME} yet. Your answers label all text in it.")
        licence = _ask("Licence of the text, such as CC0-1.0 or CC-BY-4.0", "unknown", normalise_licence)
        typer.echo(_LABELS, err=True)
        label = _ask("Label", Label.OPEN if licence in OPEN_LICENCES else Label.SOVEREIGN, _label)
        if label is not Label.OPEN:
            of_locale = (os.environ.get("LC_ALL") or os.environ.get("LANG", "")).partition("_")[2][:2]
            usual = country or (of_locale if of_locale in all_codes() else None)
            residency = _ask("Country whose law applies, such as DE", usual, arguments.parse_country)
        language = _ask("Language, such as de (und leaves it unnamed)", language, lambda text: _line(text, "language"))
    name = "".join(filter(is_printable, folder.resolve().name))[:MAX_NAME_CHARACTERS].strip()
    return Dataset(
        name=name or "text",
        files=patterns,
        label=label,
        residency=residency,
        licence=licence,
        language=language,
        uses=(Use.SHARED_BASE,),
    )


def _save(dataset: Dataset, folder: Path) -> str:
    keys = ("name", "files", "label", "residency", "licence", "language", "uses")
    table = tomli_w.dumps({key: getattr(dataset, key) for key in keys})
    replace_file(folder / POLICY_NAME, [f"version = {POLICY_VERSION}\n\n[[dataset]]\n{table}".encode()])
    return f"{_labelled(dataset)}, in {folder / POLICY_NAME}"


def _labelled(dataset: Dataset) -> str:
    return f"labelled as {dataset.label}, licence {dataset.licence}"


def _ask(question: str, usual: str | None, read: Callable[[str], _Answer]) -> _Answer:
    while True:
        try:
            with redirect_stdout(sys.stderr):  # `input` writes to standard output, which is for the result alone
                return read(typer.prompt(question, default=usual and str(usual)))
        except UsageError as error:
            print_message(str(error))


def _line(text: str, meaning: str) -> str:
    line = " ".join(text.split())
    if not 0 < len(line) <= MAX_NAME_CHARACTERS or not is_printable(line):
        raise UsageError(f"a {meaning} is named by 1 to {MAX_NAME_CHARACTERS} printable characters")
    return line


def parse_open_licence(typed: str) -> str:
    """The value of `--licence`. Raises UsageError if it names no licence."""
    if not is_licence(licence := normalise_licence(typed)):
        raise UsageError(f"--licence: open text needs a known licence, such as CC0-1.0, and {licence!r} is none")
    return licence


def normalise_licence(text: str) -> str:
    line = _line(text, "licence")
    if line == "ID":
        raise UsageError("ID only stands for a licence: write the text's own, such as CC0-1.0")
    return next((usual for usual in OPEN_LICENCES if usual.lower() == line.lower().replace(" ", "-")), line)


def _label(text: str) -> Label:
    return Label(arguments.parse_choice(text.strip().lower(), list(Label), "label"))
