"""`tapestry corpus pack`: turns documents into tokens in shards, and goes on after an interruption.

A hidden folder beside the corpus holds the growing corpus, and a journal with marks. A mark is written after the tokens
before it are on the disk, so it also holds after SIGKILL or a power cut, as long as the input is the same.
"""

import math
import shutil
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import metadata
from itertools import accumulate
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
from peers.data.shards.layout import can_resume, files_of, mark_copied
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

_NAME = "journal.json"
_CORPUS_NAME = "corpus"
_FORM = 2
"""Raise it whenever the same text gives other pieces or tokens."""


class _Kept(msgspec.Struct, frozen=True):
    mark: PackPosition
    read: str
    """Digest over the settings and the files up to the mark. Later files may change."""


class _Content(msgspec.Struct, frozen=True):
    tokenizer: str
    kept: tuple[_Kept, ...]
    """The newest mark, then the last one in an earlier file: that holds after a repair of the newest one's file."""


class Journal:
    """The marks of one corpus. Methods raise OSError or StateError if the disk refuses."""

    def __init__(self, folder: Path, files: Sequence[TextFile], settings: object) -> None:
        """`settings` holds everything beside the files that the tokens depend on."""
        self.corpus = folder / _CORPUS_NAME
        self._path = folder / _NAME
        first = _digest([_FORM, metadata.version("tokenizers"), settings])
        self._read = list(
            accumulate(files, lambda before, text: _digest([before, *file_identity(text)]), initial=first)
        )
        self._content = _Content("", ())

    @property
    def has_work(self) -> bool:
        return self._path.exists()

    def resume(self) -> PackPosition | None:
        """The newest mark that still holds, with everything behind it removed. If none does, the folder is emptied."""
        try:
            content = msgspec.json.decode(read_file(self._path) or b"", type=_Content)
        except msgspec.DecodeError:
            content = _Content("", ())
        has_tokenizer = tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER) == content.tokenizer
        for place, kept in enumerate(content.kept):
            if has_tokenizer and kept.read == self._read_until(kept.mark) and self._is_whole(kept.mark):
                self._write(_Content(content.tokenizer, content.kept[place:]))
                self._remove_behind(kept.mark)
                return kept.mark
        self.discard()
        self.corpus.mkdir(mode=0o700)
        return None

    def keep(self, mark: PackPosition) -> None:
        """Notes a mark. The tokenizer and all tokens before the mark must be on the disk."""
        tokenizer = self._content.tokenizer or tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER)
        earlier = [kept for kept in self._content.kept if kept.mark.file < mark.file]
        self._write(_Content(tokenizer, (_Kept(mark, self._read_until(mark)), *earlier[:1])))

    def discard(self) -> None:
        empty_folder(self._path.parent)

    def _write(self, content: _Content) -> None:
        replace_file(self._path, [msgspec.json.encode(content)], mode=0o600)
        self._content = content

    def _read_until(self, mark: PackPosition) -> str:
        return self._read[min(mark.file + bool(mark.pieces), len(self._read) - 1)]

    def _is_whole(self, mark: PackPosition) -> bool:
        try:
            for shard in mark.shards:  # the interruption may have come while copies were marked
                mark_copied(self.corpus / shard.name, shard.documents, np.empty(0, np.int64))
            if any(shard_digest(self.corpus, shard.name) != shard.digest for shard in mark.shards):
                return False
            path = self.corpus / open_shard_name(mark)
            return not mark.open_tokens or can_resume(path, mark.tokens_are, mark.open_tokens, mark.open_documents)
        except FileNotFoundError:
            return False

    def _remove_behind(self, mark: PackPosition) -> None:
        names = [*(shard.name for shard in mark.shards), *([open_shard_name(mark)] if mark.open_tokens else [])]
        needed = {path for name in names for path in files_of(self.corpus / name)}
        for path in set(self.corpus.iterdir()) - needed - {self.corpus / TOKENIZER_FOLDER}:
            path.unlink()


@contextmanager
def journal_beside(out: Path, files: Sequence[TextFile], settings: object) -> Generator[Journal]:
    """The journal of the corpus `out`. Its folder stays only if packing fails and there is work to keep.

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
    """Everything about a file that its tokens depend on."""
    return text.file, text.size_bytes, text.stamp


def _digest(content: object) -> str:
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()


@dataclass(frozen=True, kw_only=True)
class PackOptions:
    """The corpus that is asked for."""

    name: str
    """For people."""
    tokenizer: Path | None = None
    """A folder with a tokenizer; without it a new one is trained on a sample."""
    vocabulary: int | None = None
    """Tokens of a new tokenizer; by default the highest possible number."""
    max_tokens: int | None = None
    held_out: Sequence[DataFile] = ()
    """Files for evaluation, whose documents are not packed."""


@dataclass(frozen=True)
class PackResult:
    corpus: Corpus
    tally: PackTally
    notes: list[str]
    """A sentence for each way in which the corpus differs from the files."""
    remarks: Remarks
    resumed_tokens: int
    """Tokens that an interrupted command had packed."""


class PackReporter(Protocol):
    def say(self, text: str) -> None:
        """Shows a sentence that stays."""
        ...

    def doing(self, text: str, share: float | None) -> None:
        """Sets the current work, and the share of it that is done, if that is known. Called often."""
        ...


def files_to_pack(choice: DataSelection) -> list[TextFile]:
    """The files of a data folder that a peer would train on. Raises UsageError if they are shards."""
    if any(format_of(file.path.name) == Format(FileKind.TOKENS) for file in choice.trained):
        raise UsageError("the folder is packed already: give the one with the text")
    return [local_file(DataFile.of(file)) for file in choice.trained]


def pack(files: Sequence[TextFile], rules: Policy, out: Path, order: PackOptions, watcher: PackReporter) -> PackResult:
    """Writes a corpus to `out`, which must not exist yet. The text stays under its policy `rules`.

    Raises:
        UsageError: there is no tokenizer in the given folder, or none is given for conversations.
        ModelError: the given tokenizer cannot be used.
        DataError: a file cannot be read, there is no text, or the disk refuses.
        StateError: another process writes the same corpus.
    """
    files = sort_by_dataset(files)
    if order.tokenizer is None and (chat := next((text for text in files if isinstance(text, ChatFile)), None)):
        raise ConversationsError(chat.file.name, chat.rows)
    # A new tokenizer depends on all files.
    tokens = tokenizer_digest_of(order.tokenizer) if order.tokenizer else [order.vocabulary, *map(file_identity, files)]
    scored = [file_identity(TextFile.on_disk(file)) for file in order.held_out]
    with journal_beside(out, files, (tokens, order.max_tokens, scored)) as journal:
        try:
            try:
                packed = _pack(files, rules, journal, order, watcher)
                journal.corpus.rename(out)
            except (OSError, StateError) as error:
                cause = error.strerror if isinstance(error, OSError) else str(error).rpartition(": ")[2]
                raise DataError(f"the corpus cannot be written to {out.parent}: {cause}") from None
        except BaseException:
            if journal.has_work:
                watcher.say(f"the same command goes on from here; the work so far is in {journal.corpus.parent}")
            raise
    return packed


def _pack(
    files: Sequence[TextFile], rules: Policy, journal: Journal, order: PackOptions, watcher: PackReporter
) -> PackResult:
    mark = _first_mark(files, journal, order, watcher)
    words, boundary = read_vocabulary(tokenizer := journal.corpus / TOKENIZER_FOLDER)
    encoding, digests = TokenizerEncoding(words, boundary, words.bos), journal.corpus.with_name("digests")
    packing = Packing(files, encoding, order.max_tokens, tokenizer=tokenizer, held_out=order.held_out, digests=digests)
    meter = _Meter(packing, mark, watcher, journal.keep)
    limit = f"up to {order.max_tokens:,} tokens of " if order.max_tokens else ""
    watcher.say(f"packing {limit}{format_size(meter.total_bytes)}, with a vocabulary of {words.size:,}")
    meter.read(0)
    end = write_shards(journal.corpus, packing, mark, meter.read, meter.reached)
    if not end.shards:
        journal.discard()
    digest = tokenizer_digest_of(tokenizer)
    corpus = write_manifest_and_policy(journal.corpus, packing, end, rules, name=order.name, tokenizer=digest)
    notes = [*packing.fates.lines, *end.tally.sentences(packing.encoding.separator)]
    if end.file < len(files):
        later = len(files) - end.file - 1
        rest = f", and leaves out {format_count(later, 'later file')}" if later else ""
        notes.append(f"--tokens ends the corpus in {files[end.file].file.name}{rest}")
    elif order.max_tokens:
        notes.append(f"all the text gives fewer tokens than the {order.max_tokens:,} of --tokens")
    return PackResult(corpus, end.tally, notes, packing.remarks, mark.tokens)


def _first_mark(files: Sequence[TextFile], journal: Journal, order: PackOptions, watcher: PackReporter) -> PackPosition:
    """The place to go on from. Before it, the tokenizer is in the corpus."""
    if had_work := journal.has_work:
        watcher.doing("checking the work so far", None)
    if (mark := journal.resume()) is not None:
        watcher.say(f"going on after {format_count(mark.tokens, 'token')} that an interrupted command has packed")
        return mark
    if had_work:
        watcher.say("text, options or shards have changed since the interruption: packing begins anew")
    folder = journal.corpus / TOKENIZER_FOLDER
    folder.mkdir()
    if order.tokenizer is None:
        watcher.say("training a tokenizer on a sample")
        train_vocabulary(files, folder, order.vocabulary or MAX_VOCABULARY, order.max_tokens, watcher.doing)
        sync_folder(folder)
        journal.keep(PackPosition())
    else:
        copy_vocabulary(order.tokenizer, folder)
        sync_folder(folder)
    return PackPosition()


class _Meter:
    """Shows bytes read and marks as progress, and keeps the marks."""

    def __init__(
        self, packing: Packing, mark: PackPosition, watcher: PackReporter, keep: Callable[[PackPosition], None]
    ) -> None:
        self.total_bytes = sum(text.size_bytes for text in packing.files)
        self._read_bytes = sum(text.size_bytes for text in packing.files[: mark.file])
        self._packing = packing
        self._mark = mark
        self._tokens = mark.tokens
        self._watcher = watcher
        self._keep = keep
        for place, rows in mark.skipped:
            packing.remarks.note_skipped(packing.files[place].file.name, rows)
        for remark, counts in mark.remarks:
            for place, count in counts.items():
                packing.remarks.count(packing.files[place].file.name, remark, count)

    def read(self, count: int) -> None:
        self._read_bytes += count
        share = max(self._read_bytes / max(1, self.total_bytes), self._tokens / (self._packing.max_tokens or math.inf))
        read = f"{format_size(self._read_bytes)} of {format_size(self.total_bytes)} read"
        self._watcher.doing(f"packing: {read}, {format_count(self._tokens, 'token')}", min(1.0, share))

    def reached(self, mark: PackPosition) -> None:
        files, remarks = self._packing.files, self._packing.remarks
        done = range(self._mark.file, mark.file)
        skipped = [(place, rows) for place in done if (rows := remarks.skipped_in(files[place].file.name))]
        kept, names = dict(self._mark.remarks), {place: files[place].file.name for place in done}
        for remark, counts in list(remarks.counts.items()):
            kept.setdefault(remark, {}).update({place: counts[name] for place, name in names.items() if name in counts})
        self._mark = msgspec.structs.replace(mark, skipped=(*self._mark.skipped, *skipped), remarks=tuple(kept.items()))
        self._keep(self._mark)
        self._tokens = mark.tokens
        self.read(0)
