"""Implements `tapestry corpus pack`, which turns documents into shards of tokens and can resume after an interruption.

A *shard* is a file of tokens with an index of its documents. Packing takes three steps: copy or train the tokenizer,
write the shards (`writing.py`), and write their manifest. The corpus grows in a hidden folder, and is renamed once it
is complete. That folder also has a *journal* (`journal.py`) of the positions in the input that packing has reached.

The readers of the files collect *remarks*, which are notices for the user such as the number of skipped rows.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from peers.data.choice import DataSelection
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile
from peers.data.shards.chat_files import ChatFile, ConversationsError, local_file
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.journal import Journal, file_identity, journal_beside
from peers.data.shards.manifest import TOKENIZER_FOLDER, Corpus
from peers.data.shards.pieces import TextFile
from peers.data.shards.position import PackPosition, PackTally
from peers.data.shards.vocabulary import MAX_VOCABULARY, copy_vocabulary, read_vocabulary, train_vocabulary
from peers.data.shards.writing import Packing, sort_by_dataset, write_manifest_and_policy, write_shards
from peers.data.tokenizer import tokenizer_digest_of
from peers.terminal.figures import format_count, format_size
from swarm.errors import DataError, StateError, UsageError
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.policy import Policy
from swarm.storage.disk import sync_folder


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
