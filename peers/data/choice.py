"""Chooses the files of a data folder that a peer trains on, for `tapestry join` and `tapestry data show`."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from peers.data.accounting import Accounting, accounting_of
from peers.data.shards.layout import INDEX_SUFFIX
from peers.data.shards.manifest import MANIFEST_NAME, TOKENIZER_FOLDER
from peers.terminal.figures import format_size
from swarm.errors import UnlabelledDataError, UsageError
from swarm.sovereignty.files import labelling
from swarm.sovereignty.files.data_folder import HIDDEN, LeftOut, format_file_count
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import Policy, find_policy, read_policy
from swarm.sovereignty.uses import Use
from swarm.text.escaping import printable

_SPLIT = re.compile(r"(?<![a-z])(train|test|validation|valid|dev)(?![a-z])")


@dataclass(frozen=True)
class DataSelection:
    """A data folder as a peer uses it."""

    rules: Policy
    trained: tuple[labelling.LabelledFile, ...]
    """The files that the Shared Base is trained on."""
    held_out: tuple[labelling.LabelledFile, ...]
    """The files that new bases are scored on, if members vote on them."""
    silent: tuple[str, ...]
    """Evaluation data sets on which no vote may rest."""
    left_out: tuple[LeftOut, ...]
    """The files that are neither trained on nor scored on."""
    hints: tuple[str, ...]
    """Sentences on likely mistakes in the policy, such as a pattern that matches nothing."""
    folder: Path = Path()

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.trained)

    @property
    def sentence(self) -> str:
        """The files that are trained on, and those left out with causes, in one line."""
        trained = f"trains on {format_file_count([file.path for file in self.trained])}, {format_size(self.size_bytes)}"
        return "; ".join((printable(trained), *self.for_peer().lines))

    @property
    def has_remarks(self) -> bool:
        """Whether `sentence` names files that are left out, or a likely mistake. The user must know before agreeing."""
        return bool(self.for_peer().lines)

    def for_peer(self) -> Accounting:
        """The accounting of a command that reads the files for training and those for scores."""
        return Accounting(self.folder, self.size_bytes, self.left_out, self.hints)

    def for_corpus(self) -> Accounting:
        """The accounting of a command that reads only the files for training."""
        scored = (LeftOut(file.path, f"its data set {file.dataset.name} is for evaluation") for file in self.held_out)
        return replace(self.for_peer(), left_out=(*self.left_out, *scored))


def select_data(folder: Path, policy: Path | None, *, shows_all: bool = False) -> DataSelection:
    """Reads the policy and finds the files of each data set.

    Args:
        policy: the policy file, if it is not the folder's own.
        shows_all: whether the user's own script trains. It sees the whole folder, so all of it must be for training.

    Raises:
        UsageError: the folder or the policy file does not exist.
        PolicyError: the policy cannot be used, or it allows no training.
        UnlabelledDataError: a data file has no label, or two.
        DataError: the folder cannot be read, holds no data, or a link leads out of it.
    """
    if not folder.exists():
        raise UsageError(f"data folder {folder} does not exist")
    return select_by_policy(folder, read_policy(find_policy(folder, policy)), shows_all=shows_all)


def select_by_policy(folder: Path, rules: Policy, *, shows_all: bool = False) -> DataSelection:
    """`select_data` under a policy that need not be in a file."""
    found = labelling.survey(folder, rules, script_sees_folder=shows_all)
    if shows_all:
        _require_nothing_hidden(found.left_out)
    trained = labelling.files_for(found.labelled, Use.SHARED_BASE, require_all=shows_all)
    held_out = tuple(file for file in found.labelled if labelling.is_held_out(file.dataset))
    left_out = accounting_of(folder, found, (*trained, *held_out)).left_out
    hints = [*found.hints, *_on_splits(folder, trained)]
    documents = [file.path for file in trained if (form := format_of(file.path.name)) and form.is_document]
    if documents and not shows_all:  # releases before 0.10 left them out, even if a pattern named them
        hints.append(
            f"extracts the text of {format_file_count(documents)} for training: `tapestry data show --text` prints it"
        )
    return DataSelection(
        rules=rules,
        trained=trained,
        held_out=held_out,
        silent=tuple(
            sorted({file.dataset.name for file in found.labelled if labelling.is_held_out_without_votes(file.dataset)})
        ),
        left_out=tuple(each for each in left_out if not _is_of_corpus(each.path)),
        hints=tuple(hints),
        folder=folder,
    )


def require_state_outside(state: Path, folder: Path, policy: Path | None, *, shows_all: bool) -> None:
    """Raises UsageError if the next start would find the peer's own logs among its data."""
    inner, outer = state.resolve(), folder.resolve()
    if not inner.is_relative_to(outer):
        return
    is_hidden = any(part.startswith(".") for part in inner.relative_to(outer).parts)
    if not is_hidden or shows_all or labelling.names_hidden_paths(read_policy(find_policy(folder, policy))):
        raise UsageError(
            f"the state folder {state} lies inside the data folder {folder}, where its logs would count as text: give "
            "--state a place outside, and move the state folder there if it exists"
        )


def _on_splits(folder: Path, trained: Sequence[labelling.LabelledFile]) -> list[str]:
    """A sentence if the test split of a data set is trained on beside its training split."""
    depth = len(folder.parts)
    splits = [set(_SPLIT.findall("/".join(file.path.parts[depth:]))) for file in trained]
    tests = [file.path for file, named in zip(trained, splits, strict=True) if named and "train" not in named]
    if not tests or {"train"} not in splits:
        return []
    remedy = 'to hold it out, give it a data set with uses = ["evaluation"]'
    return [f"a test or validation split is trained on, in {format_file_count(tests)}: {remedy}"]


def _is_of_corpus(path: Path) -> bool:
    """Whether a file belongs to a packed corpus, where only the shards are trained on."""
    if path.name == MANIFEST_NAME or path.name.endswith(INDEX_SUFFIX):
        return (path.parent / MANIFEST_NAME).exists()
    return path.parent.name == TOKENIZER_FOLDER and (path.parents[1] / MANIFEST_NAME).exists()


def _require_nothing_hidden(left_out: Sequence[LeftOut]) -> None:
    """Raises UnlabelledDataError for hidden text: a script that sees the whole folder could train on it."""
    for each in left_out:
        if each.why == HIDDEN:
            below = (Path(parent, name) for parent, _, names in os.walk(each.path) for name in names)
            for path in (each.path, *below):
                if path.suffix in labelling.ALWAYS_DATA and not path.name.startswith("._"):
                    raise UnlabelledDataError(f"{path} is hidden and has no label, and your script sees it")
