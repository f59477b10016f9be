"""Identifies the data set, folder or file that a member withdraws, from what its state folders remember.

A peer's *sessions* name the data sets that it used after each start, each with its *version*, the digest of its
content. `peers.data.contents` lists the files of each version. Data is followed by its content, so the result covers
copies and earlier names too.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from peers.data.contents import Contents, read_contents
from peers.data.fingerprint import EMPTY_FILE_DIGEST, fingerprint_file, path_text
from swarm.charter.withdrawal import DataKind
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.sovereignty.artefacts import Artefact, compute_id
from swarm.sovereignty.entry import SALT_BYTES
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.sovereignty.sessions import read_sessions
from swarm.sovereignty.withdrawn import WithdrawnData, read_withdrawn
from swarm.storage.policies import policy_path
from swarm.text.escaping import shell_word

_MAX_SHOWN_PATHS = 3


def identify(typed: str, states: Sequence[Path]) -> WithdrawnData:
    """Return the data that a data set's name, or the path of a file or subfolder, stands for. Nothing is written.

    Any other name is taken for a data set that these folders do not know, so its `sources` are empty.

    Raises:
        UsageError: The name fits several paths, or is a path which a script or a job may read by itself.
        DataError: The file cannot be read.
        StateError: A folder cannot be read.
    """
    artefacts = [artefact for state in states for session in read_sessions(state) for artefact in session.data]
    lists = [contents for state in states for contents in read_contents(state)]
    listed_versions = {contents.version for contents in lists}
    known = {(artefact.source, artefact.version) for artefact in artefacts}
    known |= {(contents.source, contents.version) for contents in lists}
    known |= {(name, "") for state in states for name in unread_datasets(state)}
    earlier = [data for state in states for data in read_withdrawn(state) if not data.is_acknowledgement]

    # A data set's name wins over a path, because `join` names data sets after folders.
    is_dataset = any(source == typed for source, _ in known)
    kind, name = ("dataset", typed) if is_dataset else _find_path(typed, lists, earlier)
    earlier = [data for data in earlier if (data.kind, data.name) == (kind, name)]

    if kind == "dataset":
        files = {file for contents in lists if contents.source == typed for file in contents.absolute_files()}
        versions = {version for source, version in known if source == typed and version}
    else:
        _refuse_unread_text(states)
        files = {file for contents in lists for file in contents.absolute_files() if _is_within(file[0], name)}
        if Path(name).is_file():  # It may have been edited since a peer last read it.
            files.add((name, fingerprint_file(Path(name)).digest))
        versions = set[str]()

    paths = {file_path for file_path, _ in files}.union(*(data.paths for data in earlier))
    digests = {digest for _, digest in files}.union(*(data.digests for data in earlier))
    digests.discard(EMPTY_FILE_DIGEST)  # An empty file elsewhere is no copy of the data.
    versions = versions.union(*(data.versions for data in earlier))
    for contents in lists:
        if any(file_path in paths or digest in digests for file_path, digest in contents.absolute_files()):
            versions.add(contents.version)
    # The run's replay corpus has no list of files either, but it is known to have none of the member's.
    listed_versions.update(artefact.version for artefact in artefacts if artefact.replay_share)
    unlisted = set[str]() if kind == "dataset" else {version for _, version in known} - listed_versions

    sources = {source for source, version in known if version in versions or version in unlisted}
    if is_dataset:
        sources.add(typed)
    # A repeated command keeps the id, so that the run gets one statement.
    salt = earlier[0].salt if earlier else os.urandom(SALT_BYTES)
    return WithdrawnData(
        id=compute_id(salt, kind, name),
        salt=salt,
        at=unix_s(),
        kind=kind,
        name=name,
        paths=tuple(sorted(paths)),
        digests=tuple(sorted(digests)),
        versions=tuple(sorted(versions)),
        unlisted_versions=tuple(sorted(unlisted)),
        sources=tuple(sorted(sources)),
    )


def _find_path(typed: str, lists: Sequence[Contents], earlier: Sequence[WithdrawnData]) -> tuple[DataKind, str]:
    """Return the kind and the absolute path of a file or subfolder. Anything else is taken for a data set's name."""
    file = _find_file(typed, lists, earlier)
    if file is not None:
        return "file", file
    folder = _find_subfolder(typed, lists, earlier)
    if folder is not None:
        return "folder", folder
    return "dataset", typed


def _find_file(typed: str, lists: Sequence[Contents], earlier: Sequence[WithdrawnData]) -> str | None:
    """Return the absolute path of a file that exists or that a peer has read, or None if there is no such file.

    The path may be relative to the current folder or to the data folder.
    """
    path = Path(typed)
    absolute = path_text(path.parent.resolve() / path.name)
    on_record = {file_path for contents in lists for file_path, _ in contents.absolute_files()}
    on_record.update(data.name for data in earlier if data.kind == "file")
    if absolute in on_record:
        return absolute

    folders = {contents.folder for contents in lists}
    in_data_folders = sorted(on_record.intersection(path_text(Path(folder, typed)) for folder in folders))
    if len(in_data_folders) > 1:
        raise UsageError(f"{typed} may be {' or '.join(in_data_folders[:_MAX_SHOWN_PATHS])}: give the whole path")
    if in_data_folders:
        return in_data_folders[0]
    return absolute if os.path.isfile(typed) else None  # noqa: PTH113 - `Path.is_file` fails on a very long name


def _find_subfolder(typed: str, lists: Sequence[Contents], earlier: Sequence[WithdrawnData]) -> str | None:
    """Return the absolute path of a data folder's subfolder, which may be deleted by now, or None if there is none.

    The path may be relative to the current folder or to the data folder. The data folder itself does not count, so that
    a slip such as "." cannot withdraw everything for good.
    """
    if not typed:
        return None
    data_folders = {contents.folder for contents in lists}
    on_record = {file_path for contents in lists for file_path, _ in contents.absolute_files()}
    on_record.update(data.name for data in earlier if data.kind == "folder")

    candidates = {path_text(Path(os.path.realpath(Path(start, typed)))) for start in (".", *data_folders)}
    subfolders = [
        candidate
        for candidate in sorted(candidates - data_folders)
        if any(_is_within(candidate, folder) for folder in data_folders)
    ]
    # After the data folder is renamed, a withdrawn subfolder has a new path too, under which no peer has read it.
    found = [subfolder for subfolder in subfolders if any(_is_within(path, subfolder) for path in on_record)]
    if not found:
        found = list(filter(os.path.isdir, subfolders))  # `Path.is_dir` fails on a very long name.
    if len(found) > 1:
        raise UsageError(f"{typed} may be {' or '.join(found[:_MAX_SHOWN_PATHS])}: give the whole path")
    return found[0] if found else None


def _is_within(path: str, outer: str) -> bool:
    """Return whether an absolute path is `outer` itself or lies below it."""
    return path == outer or path.startswith(outer + os.sep)


def _refuse_unread_text(states: Sequence[Path]) -> None:
    """Raise `UsageError` if a peer knows its data sets only by name, and so cannot leave out a single file."""
    for state in states:
        unread = unread_datasets(state)
        if unread:
            raise UsageError(
                f"the script or cluster job of {shell_word(state)} reads its text by itself, so this peer cannot leave "
                f"out one file. Withdraw the data set that has it (one of: {', '.join(unread)}), and then list the "
                "other files in the policy under a new name"
            )


def last_data(state: Path) -> tuple[Artefact, ...]:
    """Return the data sets of a peer's last session."""
    sessions = read_sessions(state)
    return sessions[-1].data if sessions else ()


def unread_datasets(state: Path) -> list[str]:
    """Return the data sets that a peer's script or cluster job read by itself in the last session, by name."""
    sessions = read_sessions(state)
    if not sessions:
        return []
    names = {artefact.source for artefact in sessions[-1].data if not artefact.version}
    # A session lists only what is trained on, whereas its policy also has the data sets for evaluation.
    path = policy_path(state, sessions[-1].policy)
    if names and path.exists():
        names.update(dataset.name for dataset in read_policy(path).datasets)
    return sorted(names)


def is_shared_text(name: str, states: Sequence[Path]) -> bool:
    """Return whether a name is that of a corpus which the run itself provides to one of these peers."""
    policies = [state / CORPORA_NAME / POLICY_NAME for state in states]
    datasets = [dataset for path in policies if path.exists() for dataset in read_policy(path).datasets]
    artefacts = [artefact for state in states for session in read_sessions(state) for artefact in session.data]
    is_replay = any(artefact.replay_share and artefact.source == name for artefact in artefacts)
    return is_replay or any(dataset.name == name for dataset in datasets)
