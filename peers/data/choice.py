"""Selects the files of a data folder that a peer trains on, for `tapestry join` and `tapestry data show`.

The folder's policy assigns files to data sets, and says what each data set may be used for. The result also lists the
files that are left out, so that the user can see them before agreeing to train.
"""

import os
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from peers.data.accounting import Accounting, accounting_of
from peers.data.evaluation import find_exams, may_be_scored
from peers.data.figures import without_figures
from peers.data.gather import DataFile
from peers.data.questions import holds_questions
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

_SPLIT_NAME = re.compile(r"(?<![a-z])(train|test|validation|valid|dev)(?![a-z])")
_UNNAMED_EXAM = "it is an exam, which carries no votes and runs only if `join --exam` names it"


@dataclass(frozen=True)
class DataSelection:
    """The files of a data folder, sorted by what a peer does with them."""

    rules: Policy
    trained: tuple[labelling.LabelledFile, ...]
    """The files that the Shared Base is trained on."""
    held_out: tuple[labelling.LabelledFile, ...]
    """The files on which a proposed model is scored, if members vote on its quality."""
    datasets_without_votes: tuple[str, ...]
    """The names of the evaluation data sets whose policy forbids a vote based on them."""
    left_out: tuple[LeftOut, ...]
    """The files that are neither trained on nor scored on."""
    hints: tuple[str, ...]
    """Sentences about likely mistakes in the policy, such as a pattern that matches nothing."""
    folder: Path = Path()
    scored_without_votes: tuple[labelling.LabelledFile, ...] = ()
    """The evaluation text that gives the member a score, although it allows no vote."""
    exams: tuple[labelling.LabelledFile, ...] = ()
    """The files of questions that the member has named. They are never scored as text."""
    unnamed_exams: tuple[labelling.LabelledFile, ...] = ()
    """The other files of questions. They are in `left_out`, and read only to keep their rows out of training."""

    @property
    def evaluation_text(self) -> tuple[labelling.LabelledFile, ...]:
        """The files on which the peer measures a loss, whether or not they allow votes."""
        return (*self.held_out, *self.scored_without_votes)

    @property
    def evaluated(self) -> tuple[labelling.LabelledFile, ...]:
        """All files that the peer reads without training on them."""
        return (*self.evaluation_text, *self.exams, *self.unnamed_exams)

    @property
    def size_bytes(self) -> int:
        """The total size of the training files."""
        return sum(file.size_bytes for file in self.trained)

    @property
    def votes_on_held_out_part(self) -> bool:
        """Whether quality votes rest on the part of the training text that the built-in trainer holds out.

        All training data must allow that, and files that are meant for evaluation take precedence.
        """
        return not self.held_out and all(labelling.allows_held_out_votes(file.dataset) for file in self.trained)

    @property
    def sentence(self) -> str:
        """One line that says which files are trained on, and which are left out and why."""
        files = format_file_count([file.path for file in self.trained], self.folder)
        trained = f"trains on {files}, {format_size(self.size_bytes)}"
        return "; ".join((printable(trained), *self.for_peer().lines))

    @property
    def has_remarks(self) -> bool:
        """Whether `sentence` names omitted files or a likely mistake, which the user must see before agreeing."""
        return bool(self.for_peer().lines)

    def for_peer(self) -> Accounting:
        """Return the accounting for a command that reads both the training files and the evaluation files."""
        return Accounting(self.folder, self.size_bytes, self.left_out, self.hints)

    def for_corpus(self) -> Accounting:
        """Return the accounting for a command that reads only the training files."""
        scored = (
            LeftOut(file.path, f"its data set {file.dataset.name} is for evaluation") for file in self.evaluation_text
        )
        return replace(self.for_peer(), left_out=(*self.left_out, *scored))


def select_data(
    folder: Path,
    policy: Path | None,
    *,
    script_sees_folder: bool = False,
    exams: Sequence[Path] = (),
    further_endings: Collection[str] = (),
) -> DataSelection:
    """Read a data folder's policy, and find the files of each data set.

    Args:
        policy: the policy file, if it is not the folder's own.
        script_sees_folder: whether the user's own script trains, so that the whole folder must be for training.
        exams: the files that `--exam` names. See `find_exams` for their errors.
        further_endings: the endings that the caller can read besides the usual formats.

    Raises:
        UsageError: the folder or the policy file does not exist.
        PolicyError: the policy cannot be used, or it allows no training.
        UnlabelledDataError: a data file has no label, or two.
        DataError: the folder cannot be read, holds no data, or a link leads out of it.
    """
    if not folder.exists():
        raise UsageError(f"data folder {folder} does not exist")
    rules = read_policy(find_policy(folder, policy))
    return select_by_policy(
        folder, rules, script_sees_folder=script_sees_folder, exams=exams, further_endings=further_endings
    )


def select_by_policy(
    folder: Path,
    rules: Policy,
    *,
    script_sees_folder: bool = False,
    exams: Sequence[Path] = (),
    further_endings: Collection[str] = (),
) -> DataSelection:
    """Select files as `select_data` does, but under a policy that need not be stored in a file."""
    survey = labelling.survey(folder, rules, script_sees_folder=script_sees_folder, further_endings=further_endings)
    if script_sees_folder:
        _require_nothing_hidden(survey.left_out)
    else:
        survey = without_figures(survey)

    trained = labelling.files_for(survey.labelled, Use.SHARED_BASE, require_all=script_sees_folder)
    named_exams = find_exams(exams, folder, survey)
    scorable = [file for file in survey.labelled if may_be_scored(file.dataset) and file not in named_exams]
    left_out = list(accounting_of(folder, survey, (*trained, *named_exams, *scorable)).left_out)
    evaluation_text: list[labelling.LabelledFile] = []
    unnamed_exams: list[labelling.LabelledFile] = []
    for file in scorable:
        if holds_questions(DataFile.of(file)):
            unnamed_exams.append(file)
            left_out.append(LeftOut(file.path, _UNNAMED_EXAM))
        else:
            evaluation_text.append(file)
    without_votes = {file.dataset.name for file in survey.labelled if labelling.is_held_out_without_votes(file.dataset)}

    hints = list(survey.hints)
    if not script_sees_folder:  # a script makes its own splits, and its folder may have no evaluation data
        hints += _split_hints(folder, trained)
    documents = [file.path for file in trained if _is_document(file.path)]
    if documents and not script_sees_folder:  # releases before 0.10 left them out, even if a pattern named them
        files = format_file_count(documents, folder)
        hints.append(f"extracts the text of {files} for training: `tapestry data show --text` prints it")

    return DataSelection(
        rules=rules,
        trained=trained,
        held_out=tuple(file for file in evaluation_text if labelling.is_held_out(file.dataset)),
        scored_without_votes=tuple(file for file in evaluation_text if not labelling.is_held_out(file.dataset)),
        exams=named_exams,
        unnamed_exams=tuple(unnamed_exams),
        datasets_without_votes=tuple(sorted(without_votes)),
        left_out=tuple(file for file in left_out if not is_corpus_metadata(file.path)),
        hints=tuple(hints),
        folder=folder,
    )


def require_state_outside(state: Path, folder: Path, policy: Path | None, *, script_sees_folder: bool) -> None:
    """Raise UsageError if the next start would find the peer's own logs among its data.

    A state folder inside the data folder is harmless only if it is hidden, and nothing reads hidden files.
    """
    resolved_state = state.resolve()
    resolved_folder = folder.resolve()
    if not resolved_state.is_relative_to(resolved_folder):
        return

    is_hidden = any(part.startswith(".") for part in resolved_state.relative_to(resolved_folder).parts)
    if not is_hidden or script_sees_folder or labelling.names_hidden_paths(read_policy(find_policy(folder, policy))):
        raise UsageError(
            f"the state folder {state} is inside the data folder {folder}, where its logs would count as text: give "
            "--state a place outside, and move the state folder there if it exists"
        )


def _split_hints(folder: Path, trained: Sequence[labelling.LabelledFile]) -> list[str]:
    """Return a hint if, judging by the paths, a test split is trained on beside a training split."""
    depth = len(folder.parts)
    has_training_split = False
    test_files: list[Path] = []
    for file in trained:
        splits = set(_SPLIT_NAME.findall("/".join(file.path.parts[depth:])))
        if splits == {"train"}:
            has_training_split = True
        elif splits and "train" not in splits:
            test_files.append(file.path)

    if not test_files or not has_training_split:
        return []
    remedy = 'to hold it out, give it a data set with uses = ["evaluation"]'
    return [f"a test or validation split is trained on, in {format_file_count(test_files, folder)}: {remedy}"]


def _is_document(path: Path) -> bool:
    """Return whether a file is a document, such as a PDF, whose text has to be extracted."""
    file_format = format_of(path.name)
    return file_format is not None and file_format.is_document


def is_corpus_metadata(path: Path) -> bool:
    """Return whether a file is the manifest, an index or a tokenizer file of a packed corpus."""
    if path.name == MANIFEST_NAME or path.name.endswith(INDEX_SUFFIX):
        return (path.parent / MANIFEST_NAME).exists()
    return path.parent.name == TOKENIZER_FOLDER and (path.parents[1] / MANIFEST_NAME).exists()


def _require_nothing_hidden(left_out: Sequence[LeftOut]) -> None:
    """Raise UnlabelledDataError for hidden text, because a script that sees the whole folder could train on it."""
    for entry in left_out:
        if entry.why != HIDDEN:
            continue
        paths = [entry.path]
        for parent, _, names in os.walk(entry.path):
            paths.extend(Path(parent, name) for name in names)
        for path in paths:
            if path.suffix in labelling.ALWAYS_DATA and not path.name.startswith("._"):
                raise UnlabelledDataError(f"{path} is hidden and has no label, and your script sees it")
