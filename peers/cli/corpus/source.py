"""Finds the text that `tapestry corpus pack` is given, with its labels: a data folder, or a Hugging Face data set.

*Labels* say how text may be used: its licence, its country, and whether it may be shared. They come from the folder's
`policy.toml`, or for a data set, from its card. A folder without a policy is labelled by `--licence`, or by questions
in a terminal. The labels are saved as the folder's policy, where its owner can change them. An existing policy is never
changed.
"""

import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import typer
from msgspec import structs

from peers.cli import arguments
from peers.cli.output import print_message
from peers.data.accounting import Accounting
from peers.data.choice import DataSelection, select_by_policy, select_data
from peers.data.gather import DataFile
from peers.data.new_policy import datasets_for_peer, format_policy
from peers.data.policy_help import data_patterns, suggested_policy
from peers.data.shards.importing import is_importable
from peers.data.shards.pack import files_to_pack
from peers.data.shards.pieces import TextFile
from peers.data.shards.sharing import is_licence
from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.charter.countries import all_codes
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.errors import DataError, StateError, UnlabelledDataError, UsageError
from swarm.sovereignty.files.data_folder import list_folder, megatron_partner
from swarm.sovereignty.files.formats import MEGATRON_SUFFIX
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, Dataset, Policy, find_policy, read_policy
from swarm.sovereignty.uses import Use
from swarm.storage.disk import replace_file
from swarm.text.escaping import is_printable

if TYPE_CHECKING:
    from peers.founding.hub_text import HubText

OPEN_LICENCES = ("CC0-1.0", "CC-BY-4.0", "CC-BY-SA-3.0", "CC-BY-SA-4.0", "ODC-By-1.0", "Apache-2.0", "MIT")
"""The usual open licences for text, in SPDX's spelling, because a charter compares licences letter by letter."""
UNNAMED_LANGUAGE = "und"
_LABEL_EXPLANATIONS = """\
  open        anybody may have the text, so a run may pass it on to its peers
  controlled  the text stays with your peers
  sovereign   the text stays with your peers, in one country
  private     not even updates leave your peers, unless the policy names a protection"""
_HUB_ADDRESS = re.compile(r"\s*(hf|https?):/")
_CARD_LICENCES = {"odc-by": "ODC-By-1.0", "gfdl": "GFDL"}
"""Maps the hub's spellings of further open licences to ours. Wikipedia's card has the second."""


@dataclass(frozen=True)
class TextSource:
    """The files to pack, with the policy that labels them."""

    name: str
    """The default name of the corpus."""
    files: list[TextFile]
    rules: Policy
    accounting: Accounting
    origin: str | None = None
    """`owner/name@commit` for a data set of the hub."""
    held_out: tuple[DataFile, ...] = ()

    @property
    def datasets(self) -> list[Dataset]:
        """The policy's data sets to which the files belong."""
        names = {text.file.dataset for text in self.files}
        return [dataset for dataset in self.rules.datasets if dataset.name in names]


def find_text_source(typed: Path, policy: Path | None, licence: str | None, field: str | None) -> TextSource:
    """Return the text in a folder or at an address of the hub, and report what is left out.

    Args:
        field: The field of each row that holds the text. It overrides the policy's.

    Raises:
        TapestryError: The text cannot be found, or has no labels.
    """
    if _HUB_ADDRESS.match(str(typed)) and not os.path.isdir(typed):  # noqa: PTH112
        source = _hub_source(str(typed), policy, licence, field)
    else:
        source = _folder_source(typed, policy, licence, field)
    for line in source.accounting.lines:
        print_message(line)
    return source


def _folder_source(folder: Path, policy: Path | None, licence: str | None, field: str | None) -> TextSource:
    if _names_single_shard(folder):
        raise UsageError(f"{folder} names a single shard: give the folder that holds it, {folder.absolute().parent}")
    selection = _account_for_indices(select_labelled_files(folder, policy, licence))
    if field is not None:
        trained = [replace(file, dataset=structs.replace(file.dataset, field=field)) for file in selection.trained]
        selection = replace(selection, trained=tuple(trained))

    files = files_to_pack(selection)
    held_out = tuple(map(DataFile.of, selection.evaluated))
    return TextSource(folder.absolute().name, files, selection.rules, selection.for_corpus(), held_out=held_out)


def _names_single_shard(typed: Path) -> bool:
    """Return whether a path is one of a shard's two files, or their name without an ending, as Megatron takes it."""
    if typed.is_dir():
        return False
    paths = (Path(f"{typed}{ending}") for ending in ("", MEGATRON_SUFFIX, MEGATRON_SUFFIX.upper()))
    return any(os.path.lexists(path) and (is_importable(path) or _is_index(path)) for path in paths)


def _importable_endings(folder: Path) -> tuple[str, ...]:
    """Return the ending of Megatron's tokens if the folder has an index. If not, .bin files are something else."""
    left_out = list_folder(folder, enter_hidden=False).left_out
    return (MEGATRON_SUFFIX,) if any(_is_index(file.path) for file in left_out) else ()


def _is_index(path: Path) -> bool:
    return path.suffix.lower() == ".idx" and not path.name.startswith(".")


def _account_for_indices(selection: DataSelection) -> DataSelection:
    """Return the selection without counting the indices of imported files as left out.

    Raises:
        DataError: Tokens are imported, and some are missing, because an index has no .bin file.
    """
    imported = [file.path for file in (*selection.trained, *selection.evaluated) if is_importable(file.path)]
    if not imported:
        return selection

    for file in selection.left_out:
        if _is_index(file.path) and megatron_partner(file.path) is None:
            raise DataError(
                f"{file.path} has no {file.path.stem}.bin beside it: add that, or move the index out of the folder. If "
                "the .bin file came compressed or in parts, unpack or join it first"
            )
    imported_names = {path.with_suffix("") for path in imported}
    left_out = [
        file
        for file in selection.left_out
        if not (_is_index(file.path) and file.path.with_suffix("") in imported_names)
    ]
    return replace(selection, left_out=tuple(left_out))


def _hub_source(address: str, policy_file: Path | None, licence: str | None, field: str | None) -> TextSource:
    from peers.founding.hub_text import find_dataset

    if policy_file is not None and licence is not None:
        raise UsageError("--policy and --licence both label the data set: leave one out")
    policy = None if policy_file is None else read_policy(find_policy(Path(), policy_file))
    if policy is not None and (len(policy.datasets) != 1 or Use.SHARED_BASE not in policy.datasets[0].uses):
        raise UsageError(
            f"--policy: to label a data set of the hub, {policy_file} needs one [[dataset]], for shared-base"
        )
    if licence is not None:
        licence = parse_open_licence(licence)

    text = find_dataset(address)
    if policy is None:
        policy = Policy(version=POLICY_VERSION, datasets=(_label_from_card(text, licence),))
    (labels,) = policy.datasets
    origin = f"{text.dataset.repo}@{text.dataset.revision}"
    print_message(f"streaming {origin}, labelled as {labels.label}, licence {labels.licence}")

    if field is not None:
        labels = structs.replace(labels, field=field)
    name = text.dataset.repo.partition("/")[2]
    return TextSource(name, text.files(labels), policy, text.accounting, origin)


def _label_from_card(text: "HubText", licence: str | None) -> Dataset:
    """Return the labels of a data set of the hub. It is open if `licence` is given, or its card has only open ones."""
    repo = text.dataset.repo
    card_licences = [
        _CARD_LICENCES.get(name.lower()) or normalise_licence(name) for name in text.licences if is_licence(name)
    ]
    card_licence = " AND ".join(card_licences)

    label = Label.OPEN
    if licence is None:
        if not card_licences:
            raise UnlabelledDataError(
                f"the card of {repo} names no licence: give --licence ID if it is open text, or --policy FILE"
            )
        licence = card_licence
        are_all_open = set(card_licences) <= {*OPEN_LICENCES, *_CARD_LICENCES.values()}
        if text.is_restricted or not are_all_open:
            label = Label.CONTROLLED
            reason = "is gated or private" if text.is_restricted else "has none of the usual open licences"
            print_message(f"{repo} {reason}, so a run cannot pass it on: if its terms allow that, give --licence ID")
    elif card_licences and licence != card_licence:
        print_message(f"--licence says {licence}, and the card of {repo} says {card_licence}")

    has_one_language = len(text.languages) == 1 and re.fullmatch(r"[\w-]{1,35}", text.languages[0])
    return Dataset(
        name=repo[-MAX_NAME_CHARACTERS:],
        files=("**",),
        label=label,
        residency=UNNAMED_JURISDICTION,
        licence=licence,
        language=text.languages[0] if has_one_language else UNNAMED_LANGUAGE,
        uses=(Use.SHARED_BASE,),
    )


def select_labelled_files(folder: Path, policy: Path | None, licence: str | None) -> DataSelection:
    """Return the files to pack, under the existing policy or else under a new one.

    Raises:
        UsageError: `licence` names no licence, or contradicts the existing policy.
        UnlabelledDataError: There is no policy, no licence, and no terminal to ask in.
        TapestryError: See `select_data`.
    """
    if licence is not None:
        licence = parse_open_licence(licence)
    endings = _importable_endings(folder) if folder.is_dir() else ()
    if policy is not None or not folder.is_dir() or os.path.lexists(folder / POLICY_NAME):
        selection = select_data(folder, policy, further_endings=endings)
        if licence:
            _check_policy_agrees(selection, licence)
        return selection

    if licence is None and not has_terminal():
        error = UnlabelledDataError(
            f"{folder} has no {POLICY_NAME}: data without a label is refused; give --licence ID if it is open text, or "
            "save the text above there, once it is true"
        )
        error.add_note(suggested_policy(folder, None))
        raise error

    # A corpus is mostly packed for a run, which takes only open text. That label is never assumed, so it must be typed.
    dataset = _new_dataset(folder, licence, default_label=None)
    new_policy = Policy(version=POLICY_VERSION, datasets=(dataset,), origin=str(folder / POLICY_NAME))
    selection = select_by_policy(folder, new_policy, further_endings=endings)
    try:
        _save_policy([dataset], folder)
    except StateError as error:
        labels = _describe_labels(dataset)
        print_message(f"{labels}, in the corpus only ({error}); --policy FILE takes a policy from another place")
    return selection


def _check_policy_agrees(selection: DataSelection, licence: str) -> None:
    for file in selection.trained:
        dataset = file.dataset
        if dataset.label is not Label.OPEN or dataset.licence.casefold() != licence.casefold():
            raise UsageError(
                f"--licence means open text under {licence}, but {selection.rules.origin} labels {dataset.name} as "
                f"{dataset.label} under {dataset.licence}: change that file, or leave --licence out"
            )


def ask_for_labels(folder: Path, country: str | None, *, script_sees_folder: bool) -> None:
    """Ask for a folder's labels and save them, for `tapestry join`.

    Without a terminal this does nothing, and the peer later refuses the folder.

    Args:
        country: The default answer for the text's country, if one is known.
        script_sees_folder: Whether the user's own script trains, which sees files of all formats.
    """
    if not (folder.is_dir() and has_terminal()):
        return
    labels = _new_dataset(folder, None, country, default_label=Label.SOVEREIGN, script_sees_folder=script_sees_folder)
    datasets = datasets_for_peer(folder, labels, script_sees_folder=script_sees_folder)
    try:
        _save_policy(datasets, folder)
    except StateError as error:
        print_message(f"{error}; --policy FILE takes a policy from another place")
        return

    print_message(_describe_uses(datasets[0]))
    if len(datasets) > 1:
        names = ", ".join(dataset.name for dataset in datasets)
        print_message(f"its data sets, which you can withdraw one by one, are {names}")


def _describe_uses(dataset: Dataset) -> str:
    """Say what a data set from `datasets_for_peer` allows."""
    if dataset.label is Label.PRIVATE:
        return "it allows your own builds. For updates to reach the shared model, add a protection with `privacy` to it"
    votes = ", and votes on the model's quality if the run asks for them" if dataset.held_out_votes else ""
    scores = ". The other members may see your held-out loss" if dataset.scores else ""
    return f"it allows training the shared model and your own builds{votes}{scores}"


def has_terminal() -> bool:
    """Return whether a person can see and answer a question."""
    return bool(sys.stdin and sys.stdin.isatty() and sys.stderr.isatty())


def _new_dataset(
    folder: Path,
    licence: str | None,
    country: str | None = None,
    *,
    default_label: Label | None,
    script_sees_folder: bool = False,
) -> Dataset:
    """Return labels for all text in a folder: open under `licence` if that is given, or else as the user answers.

    Args:
        default_label: The default answer for text without a usual open licence, or None if the user has to choose.
    """
    patterns = data_patterns(folder, script_sees_folder=script_sees_folder)
    label = Label.OPEN
    residency = UNNAMED_JURISDICTION  # No country binds open text.
    language = UNNAMED_LANGUAGE

    if licence is None:
        print_message(f"{folder} has no {POLICY_NAME} yet. Your answers label all text in it.")
        licence = _ask("Licence of the text, such as CC0-1.0 or CC-BY-4.0", "unknown", normalise_licence)
        typer.echo(_LABEL_EXPLANATIONS, err=True)
        label = _ask("Label", Label.OPEN if licence in OPEN_LICENCES else default_label, _parse_label)
        if label is not Label.OPEN:
            default_country = country or _locale_country()
            residency = _ask("Country whose law applies, such as DE", default_country, arguments.parse_country)
        question = "Language, such as de (und leaves it unnamed)"
        language = _ask(question, language, lambda text: _parse_name(text, "language"))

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


def _locale_country() -> str | None:
    locale = os.environ.get("LC_ALL") or os.environ.get("LANG", "")
    code = locale.partition("_")[2][:2]
    return code if code in all_codes() else None


def _save_policy(datasets: Sequence[Dataset], folder: Path) -> None:
    """Write a policy with these data sets, which have the same labels, into the folder, and report that."""
    replace_file(folder / POLICY_NAME, [format_policy(datasets).encode()])
    print_message(f"{_describe_labels(datasets[0])}, in {folder / POLICY_NAME}")


def _describe_labels(dataset: Dataset) -> str:
    return f"labelled as {dataset.label}, licence {dataset.licence}"


def _ask[Answer](question: str, default: str | None, parse: Callable[[str], Answer]) -> Answer:
    """Ask a question until `parse` accepts the answer."""
    while True:
        try:
            with redirect_stdout(sys.stderr):  # `input` writes to standard output, which is for the result alone
                return parse(typer.prompt(question, default=None if default is None else str(default)))
        except UsageError as error:
            print_message(str(error))


def _parse_name(text: str, kind: str) -> str:
    """Return the name of a licence or a language as one short, printable line."""
    line = " ".join(text.split())
    if not 0 < len(line) <= MAX_NAME_CHARACTERS or not is_printable(line):
        raise UsageError(f"a {kind} is named by 1 to {MAX_NAME_CHARACTERS} printable characters")
    return line


def parse_open_licence(typed: str) -> str:
    """Parse `--licence`, and raise a `UsageError` if it names no licence."""
    licence = normalise_licence(typed)
    if not is_licence(licence):
        raise UsageError(f"--licence: open text needs a known licence, such as CC0-1.0, and {licence!r} is none")
    return licence


def normalise_licence(text: str) -> str:
    """Return a licence's name, in SPDX's spelling if it is one of `OPEN_LICENCES`."""
    name = _parse_name(text, "licence")
    if name == "ID":
        raise UsageError("ID only stands for a licence: write the text's own, such as CC0-1.0")
    for licence in OPEN_LICENCES:
        if licence.lower() == name.lower().replace(" ", "-"):
            return licence
    return name


def _parse_label(text: str) -> Label:
    return Label(arguments.parse_choice(text.strip().lower(), list(Label), "label"))
