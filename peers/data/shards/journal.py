"""Keeps the work of `tapestry corpus pack` over an interruption, and gives it back while its input is the same.

The hidden folder beside the corpus holds the growing corpus, and a journal with marks. A mark is written after the
tokens before it are on the disk, so it also holds after SIGKILL or a power cut.
"""

import shutil
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import metadata
from itertools import accumulate
from pathlib import Path

import blake3
import msgspec

from peers.data.shards.layout import files_of, holds
from peers.data.shards.manifest import TOKENIZER_FOLDER, shard_digest
from peers.data.shards.mark import Mark
from peers.data.shards.pieces import TextFile
from peers.data.shards.writing import open_shard
from peers.data.tokenizer import tokenizer_digest_of
from peers.machine.scratch import empty, hidden_name, locked
from swarm.storage.disk import read_file, replace_file

_NAME = "journal.json"
_CORPUS_NAME = "corpus"
_FORM = 1
"""Raise it whenever the same text gives other pieces or tokens."""


class _Kept(msgspec.Struct, frozen=True):
    mark: Mark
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
        self._read = list(accumulate(files, lambda before, text: _digest([before, *known_by(text)]), initial=first))
        self._content = _Content("", ())

    @property
    def has_work(self) -> bool:
        return self._path.exists()

    def take_up(self) -> Mark | None:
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

    def keep(self, mark: Mark) -> None:
        """Notes a mark. The tokenizer and all tokens before the mark must be on the disk."""
        tokenizer = self._content.tokenizer or tokenizer_digest_of(self.corpus / TOKENIZER_FOLDER)
        earlier = [kept for kept in self._content.kept if kept.mark.file < mark.file]
        self._write(_Content(tokenizer, (_Kept(mark, self._read_until(mark)), *earlier[:1])))

    def discard(self) -> None:
        empty(self._path.parent)

    def _write(self, content: _Content) -> None:
        replace_file(self._path, [msgspec.json.encode(content)], mode=0o600)
        self._content = content

    def _read_until(self, mark: Mark) -> str:
        return self._read[min(mark.file + bool(mark.pieces), len(self._read) - 1)]

    def _is_whole(self, mark: Mark) -> bool:
        try:
            if any(shard_digest(self.corpus, shard.name) != shard.digest for shard in mark.shards):
                return False
            path = self.corpus / open_shard(mark)
            return not mark.open_tokens or holds(path, mark.tokens_are, mark.open_tokens, mark.open_documents)
        except FileNotFoundError:
            return False

    def _remove_behind(self, mark: Mark) -> None:
        names = [*(shard.name for shard in mark.shards), *([open_shard(mark)] if mark.open_tokens else [])]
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


def known_by(text: TextFile) -> tuple[object, ...]:
    """Everything about a file that its tokens depend on."""
    return text.file, text.size_bytes, text.stamp


def _digest(content: object) -> str:
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()
