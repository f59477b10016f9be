"""Implements `tapestry corpus pack`, which turns documents into shards of tokens and can resume after an interruption.

A *shard* is a file of tokens with an index of its documents. Packing takes three steps: copy or train the tokenizer,
write the shards (`writing.py`), and write their manifest. The corpus grows in a hidden folder, and is renamed once it
is complete. That folder also has a *journal* (`journal.py`) of the positions in the input that packing has reached.

The readers of the files collect *remarks*, which are notices for the user such as the number of skipped rows.
"""

import math
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from peers.data.choice import DataSelection
from peers.data.gather import DataFile
from peers.data.shards.batching import Packing
from peers.data.shards.chat_files import ChatFile, ConversationsError, local_file
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.importing import (
    ImportedFile,
    Importer,
    Sample,
    imported_file,
    is_importable,
    refuse_merged_partitions,
)
from peers.data.shards.journal import Journal, file_identity, journal_beside
from peers.data.shards.manifest import TOKENIZER_FOLDER, Corpus
from peers.data.shards.pieces import TextFile, reading_ahead
from peers.data.shards.position import PackPosition, PackTally
from peers.data.shards.vocabulary import (
    MAX_VOCABULARY,
    copy_vocabulary,
    read_vocabulary,
    require_tokenizer,
    train_vocabulary,
)
from peers.data.shards.writing import no_text_error, sort_by_dataset, write_manifest_and_policy, write_shards
from peers.data.tokenizer import tokenizer_digest_of
from peers.documents.remarks import Remarks
from peers.terminal.figures import format_count, format_size
from swarm.errors import DataError, StateError, UsageError
from swarm.platform.files import rename_path
from swarm.sovereignty.files.data_folder import format_file_count
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.policy import Policy
from swarm.storage.disk import sync_folder

_IMPORT_NOTE = (
    "imported tokens are copied as they are: unlike text, they keep any base64, and duplicates are counted only "
    "if some must be dropped"
)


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
    """The counts of what the tokenizer has lost or changed."""
    notes: list[str]
    """A sentence for each way in which the corpus differs from the files, including those of `tally`."""
    remarks: Remarks
    """The rows and fields that the files' readers have skipped."""
    resumed_tokens: int
    """The number of tokens that an interrupted command had already packed."""


class TokenizerNeededError(UsageError):
    """Tokens are to be imported into a corpus that would get a new tokenizer."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name} holds tokens: give --tokenizer MODEL, the model whose tokenizer made them")


class PackReporter(Protocol):
    """The display on which packing reports its progress."""

    def notify(self, text: str) -> None:
        """Print a sentence that stays on the screen."""
        ...

    def show_activity(self, text: str, share: float | None) -> None:
        """Show the current activity, and the fraction of it that is done, if that is known. This is called often."""
        ...


def files_to_pack(selection: DataSelection) -> list[TextFile]:
    """Return the training files of a data folder.

    Raises:
        UsageError: they are a corpus already.
        DataError: a file is gone, or a shard of Megatron's is incomplete or a copy of others.
    """
    files: list[TextFile] = []
    for file in selection.trained:
        if is_importable(file.path):
            files.append(imported_file(DataFile.of(file)))
        elif format_of(file.path.name) == Format(FileKind.TOKENS):
            raise UsageError("the folder is packed already: give the one with the text")
        else:
            files.append(local_file(DataFile.of(file)))
    refuse_merged_partitions(files)
    return files


def pack(
    files: Sequence[TextFile], rules: Policy, out: Path, options: PackOptions, reporter: PackReporter
) -> PackResult:
    """Write a corpus to `out`, which must not exist yet. The text stays under its policy, `rules`.

    Raises:
        UsageError: there is no tokenizer in the given folder, or none is given for conversations or imported tokens.
        ModelError: the given tokenizer cannot be used.
        DataError: a file cannot be read, another tokenizer made it, there is no text, or the corpus cannot be written.
        StateError: another process is writing the same corpus.
    """
    files = sort_by_dataset(files)
    if options.tokenizer is None:
        for text in files:
            if isinstance(text, ChatFile):
                raise ConversationsError(text.file.name, text.rows)
    # This comes before the journal is opened, so that naming a wrong tokenizer does not discard interrupted work.
    imported = [text for text in files if isinstance(text, ImportedFile)]
    _check_imported([*imported, *_held_out_tokens(options)], options.tokenizer, reporter)

    with journal_beside(out, files, _journal_settings(files, options)) as journal:
        try:
            with _explain_write_errors(out), reading_ahead(files) as files:
                result = _pack(files, rules, journal, options, reporter)
                rename_path(journal.corpus, out)
        except BaseException:
            if journal.has_work:
                reporter.notify(f"the same command resumes from here; the work so far is in {journal.corpus.parent}")
            raise
    return result


def _held_out_text(options: PackOptions) -> list[DataFile]:
    return [file for file in options.held_out if not is_importable(Path(file.name))]


def _held_out_tokens(options: PackOptions) -> list[ImportedFile]:
    return [imported_file(file) for file in options.held_out if is_importable(Path(file.name))]


def _check_imported(files: Sequence[ImportedFile], tokenizer_folder: Path | None, reporter: PackReporter) -> None:
    """Refuse the files unless this tokenizer has made them, and show the user how it reads them."""
    if not files:
        return
    if tokenizer_folder is None:
        raise TokenizerNeededError(files[0].file.name)
    require_tokenizer(tokenizer_folder)
    tokenizer, boundary = read_vocabulary(tokenizer_folder)
    importer = Importer(TokenizerEncoding(tokenizer, boundary, tokenizer.bos))

    samples: list[tuple[Sample, Path]] = []
    unchecked: list[Path] = []
    for number, imported in enumerate(files):
        reporter.show_activity("checking the shards against the tokenizer", number / len(files))
        sample = importer.check_tokenizer(imported.shard)
        if sample is None:
            unchecked.append(imported.shard.path)
        else:
            samples.append((sample, imported.shard.path))

    if unchecked:
        reporter.notify(f"warning: too little text to check the tokenizer in {format_file_count(unchecked)}")
    if samples:
        # Some wrong tokenizers pass the check, but a person sees the mistake at once.
        worst, path = min(samples)
        reporter.notify(f"{path.name} reads {worst.text!r}; if that is gibberish, another tokenizer made it")


@contextmanager
def _explain_write_errors(out: Path) -> Generator[None]:
    """Turn a disk's error into a DataError that names the destination's folder, and not a file in the hidden one."""
    problem = f"the corpus cannot be written to {out.parent}"
    try:
        yield
    except OSError as error:
        raise DataError(f"{problem}: {error.strerror}") from None
    except StateError as error:
        cause = str(error).rpartition(": ")[2]  # the message ends with the operating system's own, after the path
        raise DataError(f"{problem}: {cause}") from None


def _journal_settings(files: Sequence[TextFile], options: PackOptions) -> object:
    """Return the settings that must be unchanged for an interrupted command to be resumed."""
    if options.tokenizer:
        tokenizer = tokenizer_digest_of(options.tokenizer)
    else:
        tokenizer = [options.vocabulary, *map(file_identity, files)]  # a new tokenizer depends on all files
    evaluation_files = [*map(TextFile.on_disk, _held_out_text(options)), *_held_out_tokens(options)]
    return tokenizer, options.max_tokens, [file_identity(text) for text in evaluation_files]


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
        held_out=_held_out_text(options),
        held_out_tokens=_held_out_tokens(options),
        digests=journal.corpus.with_name("digests"),
    )

    display = _ProgressDisplay(packing, start, reporter)
    resumable_remarks = _ResumableRemarks(packing, start)

    def on_position(position: PackPosition) -> None:
        journal.keep(resumable_remarks.add_to(position))
        display.on_packed(position.tokens)

    limit = f"up to {options.max_tokens:,} tokens of " if options.max_tokens else ""
    reporter.notify(f"packing {limit}{format_size(display.total_bytes)}")
    display.refresh()
    end = write_shards(journal.corpus, packing, start, display.on_read, on_position, display.on_searched)
    if not end.shards:
        journal.discard()  # there is nothing to resume
        raise no_text_error(packing)

    digest = tokenizer_digest_of(tokenizer_folder)
    corpus = write_manifest_and_policy(journal.corpus, packing, end, rules, name=options.name, tokenizer=digest)
    return PackResult(corpus, end.tally, _describe_differences(packing, end), packing.remarks, start.tokens)


def _describe_differences(packing: Packing, end: PackPosition) -> list[str]:
    """Return a sentence for each way in which the finished corpus differs from its files."""
    files = packing.files
    notes = [*packing.chat_tally.lines, *end.tally.warnings(packing.encoding.separator)]
    if any(isinstance(text, ImportedFile) for text in files):
        notes.append(_IMPORT_NOTE)
    has_reached_limit = end.file < len(files)
    if has_reached_limit:
        later_files = len(files) - end.file - 1
        omitted = f", and leaves out {format_count(later_files, 'later file')}" if later_files else ""
        notes.append(f"--tokens ends the corpus in {files[end.file].file.name}{omitted}")
    elif packing.max_tokens:
        notes.append(f"all the text gives fewer tokens than the {packing.max_tokens:,} of --tokens")
    return notes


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


class _ProgressDisplay:
    """Shows how much text has been read, and how many tokens have been packed."""

    def __init__(self, packing: Packing, start: PackPosition, reporter: PackReporter) -> None:
        self.total_bytes = sum(text.size_bytes for text in packing.files)
        self._read_bytes = sum(text.size_bytes for text in packing.files[: start.file])
        self._max_tokens = packing.max_tokens or math.inf
        self._tokens = start.tokens
        self._reporter = reporter

    def on_read(self, new_bytes: int) -> None:
        self._read_bytes += new_bytes
        self.refresh()

    def on_packed(self, total_tokens: int) -> None:
        self._tokens = total_tokens
        self.refresh()

    def on_searched(self, share: float) -> None:
        self._reporter.show_activity("searching for duplicates of held-out documents", share)

    def refresh(self) -> None:
        # Packing ends with the text or at the limit on tokens, whichever comes first.
        share_of_text = self._read_bytes / max(1, self.total_bytes)
        share_of_limit = self._tokens / self._max_tokens
        share = min(1.0, max(share_of_text, share_of_limit))
        read = f"{format_size(self._read_bytes)} of {format_size(self.total_bytes)} read"
        self._reporter.show_activity(f"packing: {read}, {format_count(self._tokens, 'token')}", share)


class _ResumableRemarks:
    """Carries the remarks on finished files across an interruption, because those files are not read again.

    `Remarks` counts by a file's name, but a position stores the counts by the file's index in `packing.files`.
    """

    def __init__(self, packing: Packing, start: PackPosition) -> None:
        """Restore the remarks that `start` has stored."""
        self._remarks = packing.remarks
        self._file_names = [text.file.name for text in packing.files]
        self._previous = start

        for index, rows in start.skipped:
            self._remarks.note_skipped(self._file_names[index], rows)
        for remark, counts_by_index in start.remarks:
            for index, count in counts_by_index.items():
                self._remarks.count(self._file_names[index], remark, count)

    def add_to(self, position: PackPosition) -> PackPosition:
        """Return the next position, with the remarks on all files before it."""
        newly_finished = {index: self._file_names[index] for index in range(self._previous.file, position.file)}

        skipped_rows = list(self._previous.skipped)
        for index, name in newly_finished.items():
            rows = self._remarks.skipped_in(name)
            if rows:
                skipped_rows.append((index, rows))

        stored_remarks = dict(self._previous.remarks)
        for remark, counts_by_name in list(self._remarks.counts.items()):
            counts_by_index = stored_remarks.setdefault(remark, {})
            for index, name in newly_finished.items():
                if name in counts_by_name:
                    counts_by_index[index] = counts_by_name[name]

        self._previous = msgspec.structs.replace(
            position, skipped=tuple(skipped_rows), remarks=tuple(stored_remarks.items())
        )
        return self._previous
