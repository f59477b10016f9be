"""Implements `tapestry corpus pack`, which turns documents into shards of tokens and can resume after an interruption.

A *shard* is a file of tokens with an index of its documents. The corpus grows in a hidden folder beside its
destination, together with a *journal* of the positions in the input that packing has reached. A position is written
only after the tokens before it are on the disk. It therefore survives SIGKILL or a power cut, and stays valid as long
as the input before it is unchanged.
"""

import math
import shutil
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Protocol

import blake3
import msgspec
import numpy as np

from peers.data.choice import DataSelection
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile
from peers.data.shards.chat_files import ChatFile, ConversationsError, local_file
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.layout import can_resume, files_of, mark_duplicated
from peers.data.shards.manifest import TOKENIZER_FOLDER, Corpus, shard_digest
from peers.data.shards.pieces import TextFile
from peers.data.shards.position import PackPosition, PackTally
from peers.data.shards.vocabulary import MAX_VOCABULARY, copy_vocabulary, read_vocabulary, train_vocabulary
from peers.data.shards.writing import Packing, open_shard_name, sort_by_dataset, write_manifest_and_policy, write_shards
from peers.data.tokenizer import tokenizer_digest_of
from peers.machine.scratch import empty_folder, hidden_name, locked
from peers.terminal.figures import format_count, format_size
from swarm.errors import DataError, StateError, UsageError
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.policy import Policy
from swarm.storage.disk import read_file, replace_file, sync_folder

_JOURNAL_NAME = "journal.json"
_CORPUS_NAME = "corpus"
_FORMAT_VERSION = 2
"""Raise this whenever the same text gives other pieces or tokens, so that older journals are not resumed."""


class _Kept(msgspec.Struct, frozen=True):
    """An entry of the journal."""

    position: PackPosition = msgspec.field(name="mark")
    input_digest: str = msgspec.field(name="read")
    """A digest of the settings and of the files up to the position. Later files may change."""


class _Content(msgspec.Struct, frozen=True):
    """The content of the journal's file."""

    tokenizer: str
    """The digest of the corpus's tokenizer."""
    kept: tuple[_Kept, ...]
    """The newest entry, then the last one in an earlier file, which stays valid if the user repairs the newer file."""


class Journal:
    """The positions from which the packing of one corpus can resume. Methods may raise OSError or StateError."""

    def __init__(self, folder: Path, files: Sequence[TextFile], settings: object) -> None:
        """Use the journal in `folder`. `settings` holds everything besides the files that the tokens depend on."""
        self.corpus = folder / _CORPUS_NAME
        """The folder of the growing corpus."""
        self._path = folder / _JOURNAL_NAME
        self._content = _Content("", ())
        self._input_digests = [_digest([_FORMAT_VERSION, metadata.version("tokenizers"), settings])]
        """A hash chain whose entry n covers the settings and the first n files."""
        for text in files:
            self._input_digests.append(_digest([self._input_digests[-1], *file_identity(text)]))

    @property
    def has_work(self) -> bool:
        """Whether any position has been stored."""
        return self._path.exists()

    def resume(self) -> PackPosition | None:
        """Return the newest valid position, and delete all work after it. If there is none, start an empty corpus."""
        try:
            content = msgspec.json.decode(read_file(self._path) or b"", type=_Content)
        except msgspec.DecodeError:
            content = _Content("", ())

        if tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER) == content.tokenizer:
            for index, entry in enumerate(content.kept):
                position = entry.position
                if entry.input_digest == self._input_digest(position) and self._has_intact_shards(position):
                    self._write(_Content(content.tokenizer, content.kept[index:]))
                    self._remove_later_files(position)
                    return position

        self.discard()
        self.corpus.mkdir(mode=0o700)
        return None

    def keep(self, position: PackPosition) -> None:
        """Store a position. The tokenizer and all tokens before the position must already be on the disk."""
        tokenizer = self._content.tokenizer or tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER)
        newest = _Kept(position, self._input_digest(position))
        in_earlier_files = [entry for entry in self._content.kept if entry.position.file < position.file]
        self._write(_Content(tokenizer, (newest, *in_earlier_files[:1])))

    def discard(self) -> None:
        """Delete the journal and the unfinished corpus."""
        empty_folder(self._path.parent)

    def _write(self, content: _Content) -> None:
        replace_file(self._path, [msgspec.json.encode(content)], mode=0o600)
        self._content = content

    def _input_digest(self, position: PackPosition) -> str:
        files_begun = position.file + 1 if position.pieces else position.file
        return self._input_digests[min(files_begun, len(self._input_digests) - 1)]

    def _has_intact_shards(self, position: PackPosition) -> bool:
        """Return whether the disk has all tokens before a position. This removes any marks of duplicates."""
        try:
            # Duplicates are marked last, which changes the digests, and the interruption may have come during that.
            for shard in position.shards:
                mark_duplicated(self.corpus / shard.name, shard.documents, np.empty(0, np.int64))
            if any(shard_digest(self.corpus, shard.name) != shard.digest for shard in position.shards):
                return False
            if not position.open_tokens:
                return True
            path = self.corpus / open_shard_name(position)
            return can_resume(path, position.tokens_are, position.open_tokens, position.open_documents)
        except FileNotFoundError:
            return False

    def _remove_later_files(self, position: PackPosition) -> None:
        names = [shard.name for shard in position.shards]
        if position.open_tokens:
            names.append(open_shard_name(position))
        needed = {self.corpus / TOKENIZER_FOLDER}
        for name in names:
            needed.update(files_of(self.corpus / name))
        for path in set(self.corpus.iterdir()) - needed:
            path.unlink()


@contextmanager
def journal_beside(out: Path, files: Sequence[TextFile], settings: object) -> Generator[Journal]:
    """Lock and yield the journal of the corpus `out`. Its folder remains only if packing fails with work worth keeping.

    Raises:
        StateError: another process is writing `out`.
    """
    folder = hidden_name(out)
    with locked(folder, f"another `tapestry corpus pack` is writing {out}"):
        journal = Journal(folder, files, settings)
        try:
            yield journal
            journal.discard()
        finally:
            if not journal.has_work:
                shutil.rmtree(folder, ignore_errors=True)


def file_identity(text: TextFile) -> tuple[object, ...]:
    """Return everything about a file that its tokens depend on."""
    return text.file, text.size_bytes, text.stamp


def _digest(content: object) -> str:
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()


@dataclass(frozen=True, kw_only=True)
class PackOptions:
    """The user's choices for a new corpus."""

    name: str
    """The name of the corpus, for people."""
    tokenizer: Path | None = None
    """A folder with a tokenizer. Without one, a new tokenizer is trained on a sample of the text."""
    vocabulary: int | None = None
    """The size of a new tokenizer's vocabulary; by default the largest allowed."""
    max_tokens: int | None = None
    held_out: Sequence[DataFile] = ()
    """The files for evaluation. Copies of their documents are not packed."""


@dataclass(frozen=True)
class PackResult:
    """A finished corpus, with what there is to report about it."""

    corpus: Corpus
    tally: PackTally
    notes: list[str]
    """A sentence for each way in which the corpus differs from the files."""
    remarks: Remarks
    resumed_tokens: int
    """The number of tokens that an interrupted command had already packed."""


class PackReporter(Protocol):
    """The display on which packing reports its progress."""

    def notify(self, text: str) -> None:
        """Print a sentence that stays on the screen."""
        ...

    def show_activity(self, text: str, share: float | None) -> None:
        """Show the current activity, and the fraction of it that is done, if that is known. This is called often."""
        ...


def files_to_pack(selection: DataSelection) -> list[TextFile]:
    """Return the files of a data folder that a peer would train on. Raises UsageError if they are already shards."""
    if any(format_of(file.path.name) == Format(FileKind.TOKENS) for file in selection.trained):
        raise UsageError("the folder is packed already: give the one with the text")
    return [local_file(DataFile.of(file)) for file in selection.trained]


def pack(
    files: Sequence[TextFile], rules: Policy, out: Path, options: PackOptions, reporter: PackReporter
) -> PackResult:
    """Write a corpus to `out`, which must not exist yet. The text stays under its policy, `rules`.

    Raises:
        UsageError: there is no tokenizer in the given folder, or none is given for conversations.
        ModelError: the given tokenizer cannot be used.
        DataError: a file cannot be read, there is no text, or the corpus cannot be written.
        StateError: another process is writing the same corpus.
    """
    files = sort_by_dataset(files)
    if options.tokenizer is None:
        for text in files:
            if isinstance(text, ChatFile):
                raise ConversationsError(text.file.name, text.rows)

    with journal_beside(out, files, _journal_settings(files, options)) as journal:
        try:
            try:
                result = _pack(files, rules, journal, options, reporter)
                journal.corpus.rename(out)
            except (OSError, StateError) as error:
                cause = error.strerror if isinstance(error, OSError) else str(error).rpartition(": ")[2]
                raise DataError(f"the corpus cannot be written to {out.parent}: {cause}") from None
        except BaseException:
            if journal.has_work:
                reporter.notify(f"the same command resumes from here; the work so far is in {journal.corpus.parent}")
            raise
    return result


def _journal_settings(files: Sequence[TextFile], options: PackOptions) -> object:
    """Return the settings that must be unchanged for an interrupted command to be resumed."""
    if options.tokenizer:
        tokenizer = tokenizer_digest_of(options.tokenizer)
    else:
        tokenizer = [options.vocabulary, *map(file_identity, files)]  # a new tokenizer depends on all files
    evaluation_files = [file_identity(TextFile.on_disk(file)) for file in options.held_out]
    return tokenizer, options.max_tokens, evaluation_files


def _pack(
    files: Sequence[TextFile], rules: Policy, journal: Journal, options: PackOptions, reporter: PackReporter
) -> PackResult:
    """Complete the corpus in the journal's folder."""
    start = _resume_or_begin(files, journal, options, reporter)
    tokenizer_folder = journal.corpus / TOKENIZER_FOLDER
    tokenizer, boundary = read_vocabulary(tokenizer_folder)
    packing = Packing(
        files,
        TokenizerEncoding(tokenizer, boundary, tokenizer.bos),
        options.max_tokens,
        tokenizer=tokenizer_folder,
        held_out=options.held_out,
        digests=journal.corpus.with_name("digests"),
    )

    tracker = _ProgressTracker(packing, start, reporter, journal.keep)
    limit = f"up to {options.max_tokens:,} tokens of " if options.max_tokens else ""
    reporter.notify(f"packing {limit}{format_size(tracker.total_bytes)}, with a vocabulary of {tokenizer.size:,}")
    tracker.on_read(0)
    end = write_shards(journal.corpus, packing, start, tracker.on_read, tracker.on_position)
    if not end.shards:
        journal.discard()  # there is nothing to resume, and writing the manifest raises the error
    digest = tokenizer_digest_of(tokenizer_folder)
    corpus = write_manifest_and_policy(journal.corpus, packing, end, rules, name=options.name, tokenizer=digest)

    notes = [*packing.chat_tally.lines, *end.tally.warnings(packing.encoding.separator)]
    if end.file < len(files):
        later_files = len(files) - end.file - 1
        omitted = f", and leaves out {format_count(later_files, 'later file')}" if later_files else ""
        notes.append(f"--tokens ends the corpus in {files[end.file].file.name}{omitted}")
    elif options.max_tokens:
        notes.append(f"all the text gives fewer tokens than the {options.max_tokens:,} of --tokens")
    return PackResult(corpus, end.tally, notes, packing.remarks, start.tokens)


def _resume_or_begin(
    files: Sequence[TextFile], journal: Journal, options: PackOptions, reporter: PackReporter
) -> PackPosition:
    """Return the position to start from. For a new corpus, first copy or train its tokenizer."""
    had_work = journal.has_work
    if had_work:
        reporter.show_activity("checking the work so far", None)
    position = journal.resume()
    if position is not None:
        reporter.notify(
            f"resuming after {format_count(position.tokens, 'token')} that an interrupted command has packed"
        )
        return position
    if had_work:
        reporter.notify("text, options or shards have changed since the interruption: packing begins anew")

    folder = journal.corpus / TOKENIZER_FOLDER
    folder.mkdir()
    if options.tokenizer is None:
        reporter.notify("training a tokenizer on a sample")
        train_vocabulary(
            files, folder, options.vocabulary or MAX_VOCABULARY, options.max_tokens, reporter.show_activity
        )
        sync_folder(folder)
        journal.keep(PackPosition())  # so that an interruption does not lose the new tokenizer
    else:
        copy_vocabulary(options.tokenizer, folder)
        sync_folder(folder)
    return PackPosition()


class _ProgressTracker:
    """Shows the progress of packing, and stores each position together with the notices about finished files.

    These *remarks*, such as the number of skipped rows, must survive an interruption to appear in the final report.
    """

    def __init__(
        self, packing: Packing, start: PackPosition, reporter: PackReporter, store: Callable[[PackPosition], None]
    ) -> None:
        self.total_bytes = sum(text.size_bytes for text in packing.files)
        self._read_bytes = sum(text.size_bytes for text in packing.files[: start.file])
        self._packing = packing
        self._position = start
        self._tokens = start.tokens
        self._reporter = reporter
        self._store = store

        # The files before `start` are not read again, so restore the remarks on them.
        for index, rows in start.skipped:
            packing.remarks.note_skipped(packing.files[index].file.name, rows)
        for remark, counts in start.remarks:
            for index, count in counts.items():
                packing.remarks.count(packing.files[index].file.name, remark, count)

    def on_read(self, count: int) -> None:
        """Show that `count` more bytes have been read."""
        self._read_bytes += count
        share_of_text = self._read_bytes / max(1, self.total_bytes)
        share_of_limit = self._tokens / (self._packing.max_tokens or math.inf)
        share = min(1.0, max(share_of_text, share_of_limit))
        read = f"{format_size(self._read_bytes)} of {format_size(self.total_bytes)} read"
        self._reporter.show_activity(f"packing: {read}, {format_count(self._tokens, 'token')}", share)

    def on_position(self, position: PackPosition) -> None:
        """Store a new position, after adding the remarks on the files that were finished since the previous one."""
        remarks = self._packing.remarks
        finished = {index: self._packing.files[index].file.name for index in range(self._position.file, position.file)}

        skipped_rows = list(self._position.skipped)
        for index, name in finished.items():
            rows = remarks.skipped_in(name)
            if rows:
                skipped_rows.append((index, rows))

        stored_remarks = dict(self._position.remarks)
        for remark, counts in list(remarks.counts.items()):
            new_counts = {index: counts[name] for index, name in finished.items() if name in counts}
            stored_remarks.setdefault(remark, {}).update(new_counts)

        self._position = msgspec.structs.replace(
            position, skipped=tuple(skipped_rows), remarks=tuple(stored_remarks.items())
        )
        self._store(self._position)
        self._tokens = position.tokens
        self.on_read(0)
