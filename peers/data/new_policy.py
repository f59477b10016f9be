"""Makes the policy that `tapestry join` writes for a data folder, from the labels that its owner has given.

The policy has to serve the rest of a member's work too, so it allows the member's own builds and quality votes. Each
subfolder is a data set, so that it can be withdrawn alone. One more data set takes all other files, including those in
subfolders that are added later, which would otherwise keep the peer from starting.
"""

import json
import unicodedata
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.sovereignty.files.data_folder import DataFile, list_folder, metadata_keyword
from swarm.sovereignty.files.formats import pattern_for
from swarm.sovereignty.files.patterns import normalise_name
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_VERSION, Dataset
from swarm.sovereignty.uses import Use
from swarm.text.escaping import is_printable

MAX_SUBFOLDERS = 32
"""A folder with more subfolders than this remains one data set."""
_COMMENTS = {
    "label": "open | controlled | sovereign | private",
    "residency": "whose law applies: a two-letter ISO 3166 code such as DE",
    "licence": "such as CC0-1.0",
    "language": "such as de",
    "uses": "shared-base | sovereign-build | evaluation",
    "held_out_votes": "the peer may vote on a new model by its loss on the text that it holds out",
    "scores": "the other members may see the held-out loss and the language, but not the name",
    "require_held_out": "builds may run without separate text for evaluation",
}


def datasets_for_peer(folder: Path, labels: Dataset, *, script_sees_folder: bool) -> list[Dataset]:
    """Return the data sets of a peer's new policy.

    Args:
        labels: A data set that covers the whole folder.
        script_sees_folder: Whether the user's own script trains. It reads the folder as a whole, and holds out nothing.

    Raises:
        DataError: The folder cannot be listed.
    """
    whole = replace(
        labels, name=_as_typed(labels.name), uses=(Use.SHARED_BASE, Use.SOVEREIGN_BUILD), require_held_out=False
    )
    if script_sees_folder:
        return [whole]
    whole = replace(whole, held_out_votes=True)
    if whole.label is not Label.PRIVATE:
        whole = replace(whole, scores=True)

    subfolders = _files_by_subfolder(folder)
    datasets: list[Dataset] = []
    for name, files in subfolders.items():
        endings = sorted({f"{name}/{pattern_for(file.path.name)}" for file in files})
        datasets.append(replace(whole, name=_as_typed(name), files=(f"{name}/**", *endings)))

    other_name = whole.name
    while any(dataset.name == other_name for dataset in datasets):
        other_name += " (other files)"
    return [*datasets, replace(whole, name=other_name, exclude=tuple(subfolders))]


def _as_typed(name: str) -> str:
    """Return a folder's name as its owner will type it in commands. On disk, macOS writes "é" as two characters."""
    return unicodedata.normalize("NFC", name)


def _files_by_subfolder(folder: Path) -> dict[str, list[DataFile]]:
    """Return the data files of each subfolder that becomes a data set, or none if the folder stays whole."""
    groups: dict[str, list[DataFile]] = defaultdict(list)
    groups_by_inode: dict[tuple[int, int], str] = {}
    for file in list_folder(folder, enter_hidden=False).files:
        if metadata_keyword(file.path.name):
            continue
        first_part, separator, _ = file.name.partition("/")
        group = first_part if separator and _can_name_dataset(first_part) else ""
        groups[group].append(file)
        if groups_by_inode.setdefault(file.inode, group) != group:
            return {}  # A link would put one file into two data sets.

    subfolders = {name: files for name, files in groups.items() if name}
    have_distinct_names = len(set(map(normalise_name, subfolders))) == len(subfolders)
    if len(groups) < 2 or len(subfolders) > MAX_SUBFOLDERS or not have_distinct_names:
        return {}
    return subfolders


def _can_name_dataset(name: str) -> bool:
    """Return whether a subfolder's name is valid as the name of a data set, and matches only itself as a pattern."""
    has_wildcard = any(character in name for character in "*?\\")
    return is_printable(name) and name == name.strip() and len(name) <= MAX_NAME_CHARACTERS and not has_wildcard


def format_policy(datasets: Sequence[Dataset]) -> str:
    """Return the TOML of a policy with these data sets, without the keys that have their default values."""
    text = f"version = {POLICY_VERSION}\n"
    for dataset in datasets:
        text += "\n[[dataset]]\n"
        for field in msgspec.structs.fields(Dataset):
            if getattr(dataset, field.name) != field.default:
                comment = f"  # {_COMMENTS[field.name]}" if field.name in _COMMENTS else ""
                text += f"{format_key(dataset, field.name)}{comment}\n"
    return text


def format_key(dataset: Dataset, key: str) -> str:
    """Return one key of a data set with its value, as a line of TOML."""
    # JSON's strings, booleans and lists are valid TOML, and a list stays on one line.
    return f"{key} = {json.dumps(getattr(dataset, key), ensure_ascii=False)}"
