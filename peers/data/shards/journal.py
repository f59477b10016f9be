"""Keeps the journal from which an interrupted `tapestry corpus pack` resumes.

Packing turns text files into *shards*, which are files of tokens with an index. A `PackPosition` says how far it has
come: the input file that is being read, the pieces of that file that are packed, the finished shards, and the size of
the *open* shard, which is still being written.

The corpus grows in a hidden folder beside its destination, together with the journal. A position is stored only after
the tokens before it are on the disk, so it survives SIGKILL or a power cut. It stays valid for as long as the input
before it is unchanged.

The journal holds up to two positions: the newest one, and the last one in an earlier file. If packing fails on a bad
row and the user repairs that file, the first becomes invalid, but the second still saves the work on earlier files.

A position is stored after every batch, but its lists of finished shards and of remarks on finished files keep growing.
Each addition to them is therefore appended once to a *log*, and the journal only says how much of the log belongs to a
position. The log is synced before the journal is replaced, so nothing refers to an addition that was cut short.
Releases before 0.12 had no log, and kept those lists in the journal.
"""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

import blake3
import msgspec
from msgspec.structs import replace

from peers.data.gather import extraction_version
from peers.data.shards.layout import can_resume, files_of, unmark_duplicated
from peers.data.shards.manifest import TOKENIZER_FOLDER, ShardEntry, shard_digest
from peers.data.shards.pieces import TextFile
from peers.data.shards.position import PackPosition
from peers.data.shards.writing import open_shard_name
from peers.data.tokenizer import tokenizer_digest_of
from peers.documents.remarks import Remark
from peers.machine.scratch import empty_folder, hidden_name, locked
from swarm.platform.files import remove_file, remove_tree, sync_path
from swarm.storage.disk import read_file, replace_file, write_at

_JOURNAL_NAME = "journal.json"
_LOG_NAME = "finished.jsonl"
_CORPUS_NAME = "corpus"
_FORMAT_VERSION = 2
"""Raise this whenever the same text gives other pieces or tokens, so that older journals are not resumed."""


class _Entry(msgspec.Struct, frozen=True):
    """An entry of the journal."""

    position: PackPosition = msgspec.field(name="mark")
    """The position, without what the log holds."""
    digest: str = msgspec.field(name="read")
    """A digest of the settings, of the files up to the position, and of its part of the log. Later files may change."""
    log_bytes: int = 0
    """The length of that part of the log."""


class _Addition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of the log: what the lists of a `PackPosition` have gained since the previous line."""

    shards: tuple[ShardEntry, ...] = ()
    skipped: tuple[tuple[int, int], ...] = ()
    remarks: tuple[tuple[Remark, dict[int, int]], ...] = ()


class _Content(msgspec.Struct, frozen=True):
    """The content of the journal's file."""

    tokenizer: str
    """The digest of the corpus's tokenizer."""
    entries: tuple[_Entry, ...] = msgspec.field(name="kept")
    """The newest entry, then the last one in an earlier file."""


class Journal:
    """The positions from which the packing of one corpus can resume. Methods may raise OSError or StateError."""

    def __init__(self, folder: Path, files: Sequence[TextFile], settings: object) -> None:
        """Use the journal in `folder`. `settings` holds everything besides the files that the tokens depend on."""
        self.corpus = folder / _CORPUS_NAME
        """The folder of the growing corpus."""
        self._path = folder / _JOURNAL_NAME
        self._content = _Content("", ())
        self._log_path = folder / _LOG_NAME
        self._log_bytes = 0
        self._log_hasher = blake3.blake3()
        self._logged = PackPosition()
        """The latest position whose lists the log holds."""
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
            whole_log = read_file(self._log_path) or b""
            for index, entry in enumerate(content.entries):
                log = whole_log[: entry.log_bytes]
                log_hasher = blake3.blake3(log)
                if entry.digest != self._entry_digest(entry.position, entry.log_bytes, log_hasher):
                    continue
                position = _with_additions(entry.position, log)
                if self._restore_shards(position):
                    self._write(_Content(content.tokenizer, content.entries[index:]))
                    self._remove_later_files(position)
                    self._log_bytes = entry.log_bytes
                    self._log_hasher = log_hasher
                    self._logged = position if log else PackPosition()
                    return position

        self.discard()
        self.corpus.mkdir(mode=0o700)
        return None

    def keep(self, position: PackPosition) -> None:
        """Store a position. The tokenizer and all tokens before the position must already be on the disk."""
        tokenizer = self._content.tokenizer or tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER)
        self._extend_log(position)
        digest = self._entry_digest(position, self._log_bytes, self._log_hasher)
        newest = _Entry(replace(position, shards=(), skipped=(), remarks=()), digest, self._log_bytes)
        in_earlier_files = [entry for entry in self._content.entries if entry.position.file < position.file]
        self._write(_Content(tokenizer, (newest, *in_earlier_files[:1])))

    def discard(self) -> None:
        """Delete the journal and the unfinished corpus."""
        empty_folder(self._path.parent)

    def _write(self, content: _Content) -> None:
        replace_file(self._path, [msgspec.json.encode(content)], mode=0o600)
        self._content = content

    def _extend_log(self, position: PackPosition) -> None:
        """Make the log durably hold all of a position's lists. This overwrites whatever an interruption has left."""
        addition = _addition_between(self._logged, position)
        if addition != _Addition():
            line = msgspec.json.encode(addition) + b"\n"
            write_at(self._log_path, line, self._log_bytes, mode=0o600)
            sync_path(self._log_path)
            if not self._log_bytes:
                sync_path(self._log_path.parent)  # the file is new
            self._log_bytes += len(line)
            self._log_hasher.update(line)
        self._logged = position

    def _entry_digest(self, position: PackPosition, log_bytes: int, log_hasher: blake3.blake3) -> str:
        input_digest = self._input_digest(position)
        return _digest([input_digest, log_hasher.hexdigest()]) if log_bytes else input_digest

    def _input_digest(self, position: PackPosition) -> str:
        """Return the digest of the settings and of all files of which anything is packed at this position."""
        has_begun_file = position.pieces > 0
        files_begun = position.file + 1 if has_begun_file else position.file
        # A stored position may be beyond the last file, if files have been removed since.
        return self._input_digests[min(files_begun, len(self._input_digests) - 1)]

    def _restore_shards(self, position: PackPosition) -> bool:
        """Undo later changes to a position's finished shards, and return whether all of its tokens are on the disk."""
        try:
            # The last step of packing marks duplicates in the shards' indices, which changes their digests. The
            # interruption may have come during that step.
            for shard in position.shards:
                unmark_duplicated(self.corpus / shard.name, shard.documents)
            return self._has_intact_shards(position)
        except FileNotFoundError:
            return False

    def _has_intact_shards(self, position: PackPosition) -> bool:
        if any(shard_digest(self.corpus, shard.name) != shard.digest for shard in position.shards):
            return False
        if not position.open_tokens:
            return True
        open_shard = self.corpus / open_shard_name(position)
        return can_resume(open_shard, position.open_dtype, position.open_tokens, position.open_documents)

    def _remove_later_files(self, position: PackPosition) -> None:
        names = [shard.name for shard in position.shards]
        if position.open_tokens:
            names.append(open_shard_name(position))
        needed = {self.corpus / TOKENIZER_FOLDER}
        for name in names:
            needed.update(files_of(self.corpus / name))
        for path in set(self.corpus.iterdir()) - needed:
            remove_file(path)


def _addition_between(earlier: PackPosition, later: PackPosition) -> _Addition:
    """Return what the lists have gained from one position to a later one."""
    new_remarks: list[tuple[Remark, dict[int, int]]] = []
    finished_files = range(earlier.file, later.file)
    for remark, counts in later.remarks:
        new_counts = {file: counts[file] for file in finished_files if file in counts}
        if new_counts:
            new_remarks.append((remark, new_counts))
    return _Addition(later.shards[len(earlier.shards) :], later.skipped[len(earlier.skipped) :], tuple(new_remarks))


def _with_additions(position: PackPosition, log: bytes) -> PackPosition:
    """Return a stored position with the lists that its part of the log holds."""
    shards = list(position.shards)
    skipped = list(position.skipped)
    remarks = dict(position.remarks)
    for addition in msgspec.json.Decoder(_Addition).decode_lines(log):
        shards += addition.shards
        skipped += addition.skipped
        for remark, counts in addition.remarks:
            remarks.setdefault(remark, {}).update(counts)
    return replace(position, shards=tuple(shards), skipped=tuple(skipped), remarks=tuple(remarks.items()))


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
                remove_tree(folder, ignore_errors=True)


def file_identity(text: TextFile) -> tuple[object, ...]:
    """Return everything about a file that its tokens depend on."""
    settings = msgspec.to_builtins(text.file)
    if extraction := extraction_version([text.file]):
        settings["extraction"] = extraction
    if not text.file.is_document:
        del settings["excluded_mails"], settings["depth"]  # so that the journals of earlier releases stay valid
    return settings, text.size_bytes, text.stamp


def _digest(content: object) -> str:
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()
