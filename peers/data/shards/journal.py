"""Keeps the journal from which an interrupted `tapestry corpus pack` resumes.

Packing turns text files into *shards*, which are files of tokens with an index. A `PackPosition` says how far it has
come: the input file that is being read, the pieces of that file that are packed, the finished shards, and the size of
the *open* shard, which is still being written.

The corpus grows in a hidden folder beside its destination, together with the journal. A position is stored only after
the tokens before it are on the disk, so it survives SIGKILL or a power cut. It stays valid for as long as the input
before it is unchanged.

The journal holds up to two positions: the newest one, and the last one in an earlier file. If packing fails on a bad
row and the user repairs that file, the first becomes invalid, but the second still saves the work on earlier files.
"""

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

import blake3
import msgspec

from peers.data.shards.layout import can_resume, files_of, unmark_duplicated
from peers.data.shards.manifest import TOKENIZER_FOLDER, shard_digest
from peers.data.shards.pieces import TextFile
from peers.data.shards.position import PackPosition
from peers.data.shards.writing import open_shard_name
from peers.data.tokenizer import tokenizer_digest_of
from peers.documents.reading import EXTRACTION_VERSION
from peers.machine.scratch import empty_folder, hidden_name, locked
from swarm.platform.files import remove_file, remove_tree
from swarm.storage.disk import read_file, replace_file

_JOURNAL_NAME = "journal.json"
_CORPUS_NAME = "corpus"
_FORMAT_VERSION = 2
"""Raise this whenever the same text gives other pieces or tokens, so that older journals are not resumed."""


class _Entry(msgspec.Struct, frozen=True):
    """An entry of the journal."""

    position: PackPosition = msgspec.field(name="mark")
    input_digest: str = msgspec.field(name="read")
    """A digest of the settings and of the files up to the position. Later files may change."""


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
            for index, entry in enumerate(content.entries):
                position = entry.position
                if entry.input_digest == self._input_digest(position) and self._restore_shards(position):
                    self._write(_Content(content.tokenizer, content.entries[index:]))
                    self._remove_later_files(position)
                    return position

        self.discard()
        self.corpus.mkdir(mode=0o700)
        return None

    def keep(self, position: PackPosition) -> None:
        """Store a position. The tokenizer and all tokens before the position must already be on the disk."""
        tokenizer = self._content.tokenizer or tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER)
        newest = _Entry(position, self._input_digest(position))
        in_earlier_files = [entry for entry in self._content.entries if entry.position.file < position.file]
        self._write(_Content(tokenizer, (newest, *in_earlier_files[:1])))

    def discard(self) -> None:
        """Delete the journal and the unfinished corpus."""
        empty_folder(self._path.parent)

    def _write(self, content: _Content) -> None:
        replace_file(self._path, [msgspec.json.encode(content)], mode=0o600)
        self._content = content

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
    if text.file.is_document:
        settings["extraction"] = EXTRACTION_VERSION
    else:
        del settings["excluded_mails"], settings["depth"]  # so that the journals of earlier releases stay valid
    return settings, text.size_bytes, text.stamp


def _digest(content: object) -> str:
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()
