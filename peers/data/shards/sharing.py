"""Corpora that a run provides: checks that their text may be passed on, and describes them for the charter."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from peers.data.shards.layout import files_of
from peers.data.shards.manifest import MANIFEST_NAME, TOKENIZER_FOLDER, Corpus, Source, read_manifest
from peers.data.tokenizer import tokenizer_files
from swarm.charter import manifest
from swarm.corpora.contents import CONTENTS_NAME, MAX_CONTENTS_BYTES, Contents, contents_of, decode, digest_of, encode
from swarm.corpora.folder import CorpusFolder
from swarm.errors import DataError, PolicyError, StateError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import unaccepted_licences
from swarm.sovereignty.policy import POLICY_NAME, Dataset, find_policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import read_file, replace_file

_NO_LICENCE = frozenset({"", "unknown", "none", "noassertion"})
"""Policies have these entries for text without a known licence."""


def describe_for_charter(
    folder: Path, accepted: Sequence[str], progress: Callable[[int], None] = lambda _: None
) -> manifest.Corpus:
    """The charter's entry for the corpus in `folder`, after a check that others may have the text.

    Args:
        accepted: licences that the charter accepts; empty for any.
        progress: called with the number of bytes read.

    Raises:
        UsageError: the folder is no corpus.
        PolicyError: the text may not be passed on (and why).
        DataError: a file cannot be read.
    """
    corpus = read_manifest(folder)
    require_open(folder, corpus, accepted)
    encoded, contents = load_contents(folder, corpus, progress)
    return manifest.Corpus(
        name=corpus.name,
        digest=digest_of(encoded),
        bytes=contents.bytes,
        tokens=corpus.tokens,
        licences=tuple(sorted({source.licence for source in corpus.sources})),
        conversations=corpus.conversations,
    )


def open_for_serving(
    folder: Path, named: Sequence[manifest.Corpus], progress: Callable[[int], None] = lambda _: None
) -> CorpusFolder:
    """The corpus in `folder`, ready to be given to peers.

    Args:
        named: the corpora that the charter names.

    Raises:
        UsageError: the folder is no corpus, or none of this run.
        PolicyError: the policy beside the corpus forbids passing it on.
        DataError: a file cannot be read.
    """
    corpus = read_manifest(folder)
    encoded, contents = load_contents(folder, corpus, progress)
    if digest_of(encoded) not in {each.digest for each in named}:
        names = ", ".join(each.name for each in named) or "none"
        raise UsageError(
            f"{folder} is not a corpus that this run's charter names ({names}), or was changed since: "
            "`charter new --share` names corpora"
        )
    if (folder / POLICY_NAME).exists():
        require_open(folder, corpus, ())
    return CorpusFolder(folder, encoded, contents)


def require_open(folder: Path, corpus: Corpus, accepted: Sequence[str]) -> None:
    """Refuses text that is not open to everybody, by the manifest or by the policy beside it.

    Raises:
        PolicyError: names every obstacle with its data set, and has the code of the first.
        UnlabelledDataError: the corpus has no policy.
    """
    rules = read_policy(find_policy(folder, None))
    if found := sharing_obstacles(rules.datasets, rules.isolation, corpus.sources, accepted):
        raise PolicyError(
            f"{folder}: {'; '.join(found)}: if the text may be shared, correct the {POLICY_NAME} of the text, remove "
            f"{folder}, and pack the text again",
            next(iter(found.values())),
        )


def sharing_obstacles(
    datasets: Sequence[Dataset], isolation: str, packed: Sequence[Source] = (), accepted: Sequence[str] = ()
) -> dict[str, Reason]:
    """A sentence and a code for each reason why a run may not share this text."""
    found: dict[str, Reason] = {}  # by sentence, since manifest and policy mostly say the same
    for source in (*packed, *datasets):
        if source.label is not Label.OPEN:
            said = f"{source.name} is labelled {source.label}, and only open text may be shared with a run"
            found[said] = Reason.NEEDS_OPEN_DATA
        if not is_licence(source.licence):
            found[f"{source.name} has no licence that lets it be passed on"] = Reason.LICENCE_NOT_ACCEPTED
        elif unaccepted_licences([source.licence], accepted):
            said = f"{source.name} is under {source.licence}, and the charter accepts {', '.join(accepted)}"
            found[said] = Reason.LICENCE_NOT_ACCEPTED
    in_vain = "which nobody can demand of text that everybody has"
    for dataset in datasets:
        if Use.SHARED_BASE not in dataset.uses:
            found[f"{dataset.name} is not for {Use.SHARED_BASE}"] = Reason.PURPOSE_MISMATCH
        if dataset.privacy is not Privacy.LICENCE:
            found[f'{dataset.name} has privacy = "{dataset.privacy}", {in_vain}'] = Reason.PRIVACY_MISSING
    if isolation != NONE:
        found[f'{POLICY_NAME} demands isolation = "{isolation}", {in_vain}'] = Reason.ISOLATION_TOO_LOW
    return found


def is_licence(text: str) -> bool:
    """Whether the text names a licence, and does not just say that none is known."""
    return text.strip().casefold() not in _NO_LICENCE


def load_contents(
    folder: Path, corpus: Corpus, progress: Callable[[int], None] = lambda _: None
) -> tuple[bytes, Contents]:
    """The list of a corpus's files, encoded and decoded: from the file beside the corpus, or by reading all files.

    Raises:
        DataError: a file cannot be read, or there are too many.
    """
    path = folder / CONTENTS_NAME
    try:
        kept = read_file(path)
        if kept is not None:
            contents = decode(kept)
            if _is_of(contents, folder):
                return kept, contents
    except (StateError, DataError):
        pass  # the list is made again
    common = (MANIFEST_NAME, *(f"{TOKENIZER_FOLDER}/{name}" for name in tokenizer_files(folder / TOKENIZER_FOLDER)))
    shards = ([path.name for path in files_of(folder / shard.name)] for shard in corpus.shards)
    contents = contents_of(folder, common, shards, progress)
    encoded = encode(contents)
    if len(encoded) > MAX_CONTENTS_BYTES:
        raise DataError(f"{folder} has too many shards for one corpus: pack its text as several")
    with suppress(StateError):  # in a read-only folder, the next start reads everything again
        replace_file(path, [encoded])
    return encoded, contents


def _is_of(contents: Contents, folder: Path) -> bool:
    """Whether the folder has files of these sizes, none of them written after the digests were taken."""
    taken_ns = (folder / CONTENTS_NAME).stat().st_mtime_ns
    try:
        found = [(folder / file.name).stat() for file in contents.files]
    except OSError:
        return False
    return all(
        status.st_size == file.bytes and status.st_mtime_ns <= taken_ns
        for status, file in zip(found, contents.files, strict=True)
    )
