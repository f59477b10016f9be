"""Chooses the files of a data folder that a peer trains on, for `tapestry peer` and `tapestry data show`."""

import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.data.shards.layout import INDEX_SUFFIX
from peers.data.shards.manifest import MANIFEST_NAME, TOKENIZER_FOLDER
from peers.terminal.figures import in_bytes
from swarm.errors import UnlabelledDataError, UsageError
from swarm.printable import printable
from swarm.sovereignty.data_folder import HIDDEN, LeftOut
from swarm.sovereignty.labelling import ALWAYS_DATA, LabelledFile, files_for, is_held_out, is_silent, survey
from swarm.sovereignty.policy import Policy, find_policy, read_policy
from swarm.sovereignty.uses import Use

_NAMED = 3
"""Files that a sentence names for each cause."""


@dataclass(frozen=True)
class Choice:
    """A data folder as a peer uses it."""

    rules: Policy
    trained: tuple[LabelledFile, ...]
    """The files that the Shared Base is trained on."""
    held_out: tuple[LabelledFile, ...]
    """The files that new bases are scored on, if members vote on them."""
    silent: tuple[str, ...]
    """Evaluation data sets on which no vote may rest."""
    left_out: tuple[LeftOut, ...]
    """The files that are neither trained on nor scored on."""
    hints: tuple[str, ...]
    """A sentence for each pattern that matches nothing."""

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.trained)

    @property
    def sentence(self) -> str:
        """The files that are trained on, and those left out with causes, in one line."""
        paths = [file.path for file in self.trained]
        said = [f"trains on {_count(paths)} ({_names(paths)}), {in_bytes(self.size_bytes)}"]
        causes = Counter(each.why for each in self.left_out)
        for why, _ in causes.most_common():
            left_out = [each.path for each in self.left_out if each.why == why]
            said.append(f"leaves out {_count(left_out)} ({_names(left_out)}): {why}")
        return "; ".join((*said, *self.hints))


def choose(folder: Path, policy: Path | None, *, shows_all: bool = False) -> Choice:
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
    return choose_by(folder, read_policy(find_policy(folder, policy)), shows_all=shows_all)


def choose_by(folder: Path, rules: Policy, *, shows_all: bool = False) -> Choice:
    """`choose` under a policy that need not be in a file."""
    found = survey(folder, rules)
    if shows_all:
        _require_nothing_hidden(found.left_out)
    trained = files_for(found.labelled, Use.SHARED_BASE, all_of_them=shows_all)
    held_out = tuple(file for file in found.labelled if is_held_out(file.dataset))
    used = {file.path for file in (*trained, *held_out)}
    others = [
        LeftOut(file.path, f"its data set {file.dataset.name} is for {', '.join(file.dataset.uses)}")
        for file in found.labelled
        if file.path not in used
    ]
    left_out = [each for each in (*found.left_out, *others) if not _is_of_corpus(each.path)]
    return Choice(
        rules=rules,
        trained=trained,
        held_out=held_out,
        silent=tuple(sorted({file.dataset.name for file in found.labelled if is_silent(file.dataset)})),
        left_out=tuple(sorted(left_out, key=lambda each: each.path)),
        hints=found.hints,
    )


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
                if path.suffix in ALWAYS_DATA and not path.name.startswith("._"):
                    raise UnlabelledDataError(f"{path} is hidden and has no label, and your script sees it")


def _count(paths: Sequence[Path]) -> str:
    return "1 file" if len(paths) == 1 else f"{len(paths):,} files"


def _names(paths: Sequence[Path]) -> str:
    """The first names, safe for a terminal."""
    named = printable(", ".join(path.name for path in paths[:_NAMED]))
    return named if len(paths) <= _NAMED else f"{named}, ..."
