"""Prepares a corpus to be shared with a run: checks that its text may be passed on, and lists its files.

The charter names a shared corpus by the digest of that list, so peers can verify every file that they download.

Two types are called `Corpus` here. The plain one describes a folder of packed text and is read from the manifest file
in that folder, while `manifest.Corpus` is the corpus's entry in the charter.
"""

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
"""The values that policies have for text without a known licence."""


def describe_for_charter(
    folder: Path, accepted: Sequence[str], progress: Callable[[int], None] = lambda _: None
) -> manifest.Corpus:
    """Check that the corpus in `folder` may be shared, and return its entry for the charter.

    Args:
        accepted: the licences that the charter accepts; empty for any.
        progress: called with the number of bytes read.

    Raises:
        UsageError: the folder is not a corpus.
        PolicyError: the text may not be passed on. The message says why.
        DataError: a file cannot be read.
    """
    corpus = read_manifest(folder)
    require_open(folder, corpus, accepted)
    encoded_contents, contents = load_contents(folder, corpus, progress)
    return manifest.Corpus(
        name=corpus.name,
        digest=digest_of(encoded_contents),
        bytes=contents.bytes,
        tokens=corpus.tokens,
        licences=tuple(sorted({source.licence for source in corpus.sources})),
        conversations=corpus.conversations,
    )


def open_for_serving(
    folder: Path, charter_corpora: Sequence[manifest.Corpus], progress: Callable[[int], None] = lambda _: None
) -> CorpusFolder:
    """Check that `folder` holds one of the charter's corpora, and return it ready to be served to peers.

    Raises:
        UsageError: the folder is not a corpus, or not one of this run.
        PolicyError: the policy beside the corpus forbids passing it on.
        DataError: a file cannot be read.
    """
    corpus = read_manifest(folder)
    encoded_contents, contents = load_contents(folder, corpus, progress)
    if digest_of(encoded_contents) not in {entry.digest for entry in charter_corpora}:
        names = ", ".join(entry.name for entry in charter_corpora) or "none"
        raise UsageError(
            f"{folder} is not a corpus that this run's charter names ({names}), or was changed since: "
            "`charter new --share` names corpora"
        )
    if (folder / POLICY_NAME).exists():
        require_open(folder, corpus, ())
    return CorpusFolder(folder, encoded_contents, contents)


def require_open(folder: Path, corpus: Corpus, accepted: Sequence[str]) -> None:
    """Refuse a corpus unless both its manifest and the policy beside it say that it is open to everybody.

    Raises:
        PolicyError: the message names every obstacle with its data set, and the code is that of the first.
        UnlabelledDataError: the corpus has no policy.
    """
    rules = read_policy(find_policy(folder, None))
    problems = sharing_obstacles(rules.datasets, rules.isolation, corpus.sources, accepted)
    if problems:
        first_reason, *_ = problems.values()
        raise PolicyError(
            f"{folder}: {'; '.join(problems)}: if the text may be shared, correct the {POLICY_NAME} of the text, "
            f"remove {folder}, and pack the text again",
            first_reason,
        )


def sharing_obstacles(
    datasets: Sequence[Dataset], isolation: str, packed: Sequence[Source] = (), accepted: Sequence[str] = ()
) -> dict[str, Reason]:
    """Return a sentence and a code for each reason why a run may not share some text.

    Args:
        datasets: the data sets of the text's policy.
        isolation: the sandbox level that the policy demands.
        packed: the data sets as the corpus's manifest has them.
        accepted: the licences that the charter accepts; empty for any.
    """
    problems: dict[str, Reason] = {}  # keyed by sentence, because the manifest and the policy mostly say the same
    for source in (*packed, *datasets):
        if source.label is not Label.OPEN:
            sentence = f"{source.name} is labelled {source.label}, and only open text may be shared with a run"
            problems[sentence] = Reason.NEEDS_OPEN_DATA
        if not is_licence(source.licence):
            problems[f"{source.name} has no licence that lets it be passed on"] = Reason.LICENCE_NOT_ACCEPTED
        elif unaccepted_licences([source.licence], accepted):
            sentence = f"{source.name} is under {source.licence}, and the charter accepts {', '.join(accepted)}"
            problems[sentence] = Reason.LICENCE_NOT_ACCEPTED

    # Every peer downloads shared text, so it cannot also be protected by privacy measures or a sandbox.
    unenforceable = "which nobody can demand of text that everybody has"
    for dataset in datasets:
        if Use.SHARED_BASE not in dataset.uses:
            problems[f"{dataset.name} is not for {Use.SHARED_BASE}"] = Reason.PURPOSE_MISMATCH
        if dataset.privacy is not Privacy.LICENCE:  # the lowest tier, which asks only for licence checks
            problems[f'{dataset.name} has privacy = "{dataset.privacy}", {unenforceable}'] = Reason.PRIVACY_MISSING
    if isolation != NONE:
        problems[f'{POLICY_NAME} demands isolation = "{isolation}", {unenforceable}'] = Reason.ISOLATION_TOO_LOW
    return problems


def is_licence(text: str) -> bool:
    """Return whether the text names a licence, and does not just say that none is known."""
    return text.strip().casefold() not in _NO_LICENCE


def load_contents(
    folder: Path, corpus: Corpus, progress: Callable[[int], None] = lambda _: None
) -> tuple[bytes, Contents]:
    """Return the list of a corpus's files with their digests, both encoded and decoded.

    Making the list means reading every file, so it is cached in the corpus's folder.

    Raises:
        DataError: a file cannot be read, or there are too many.
    """
    cache = folder / CONTENTS_NAME
    with suppress(StateError, DataError):  # a damaged list is made again
        cached = read_file(cache)
        if cached is not None:
            contents = decode(cached)
            if _is_up_to_date(contents, folder):
                return cached, contents

    tokenizer = [f"{TOKENIZER_FOLDER}/{name}" for name in tokenizer_files(folder / TOKENIZER_FOLDER)]
    shards = ([path.name for path in files_of(folder / shard.name)] for shard in corpus.shards)
    contents = contents_of(folder, (MANIFEST_NAME, *tokenizer), shards, progress)
    encoded_contents = encode(contents)
    if len(encoded_contents) > MAX_CONTENTS_BYTES:
        raise DataError(f"{folder} has too many shards for one corpus: pack its text as several")
    with suppress(StateError):  # in a read-only folder, the next start reads everything again
        replace_file(cache, [encoded_contents])
    return encoded_contents, contents


def _is_up_to_date(contents: Contents, folder: Path) -> bool:
    """Return whether all listed files still have their sizes, and none was modified after the list was written."""
    listed_ns = (folder / CONTENTS_NAME).stat().st_mtime_ns
    try:
        statuses = [(folder / file.name).stat() for file in contents.files]
    except OSError:
        return False
    return all(
        status.st_size == file.bytes and status.st_mtime_ns <= listed_ns
        for status, file in zip(statuses, contents.files, strict=True)
    )
