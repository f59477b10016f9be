"""Copies a state folder's files for a bundle, so that they fit together although the peer may be at work there.

Each file is of one of three kinds:

- Small files that the peer replaces are read at once.
- Logs are copied up to their last whole line.
- Files that never change (records, checkpoints, means) are listed by name. If one has gone when it is copied, the copy
  starts again. `copy_pieces` keeps the copied files until the bundle is written.

A file is read before the files that it refers to: heads and receipts before their ledger, checkpoints before the
records that they need. So every reference in the copy leads to something.

The bundle leaves out residuals (they come from this peer's data alone), event logs, addresses, caches, and the
frozen weights of an adapter run.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from io import BytesIO
from pathlib import Path

from peers.data.tokenizer import TOKENIZER_FOLDER, find_tokenizer, tokenizer_files
from peers.models.files import files_of as model_files_of
from peers.privacy.account import ACCOUNT
from peers.provenance.mark import MODEL_FOLDER
from peers.provenance.subjects import STATEMENT_NAME, digests, files_of
from peers.tools.build.manifest import WORK_FOLDER
from peers.tools.exit.manifest import BUILDS_FOLDER, STATE_FOLDER
from swarm.charter.model import Model
from swarm.errors import LineageError
from swarm.node.training.spending import WATERMARK_FILE
from swarm.sovereignty.heads import HEADS_NAME
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.notary import NOTARY_FOLDER
from swarm.sovereignty.receipts import RECEIPTS_NAME
from swarm.sovereignty.sessions import TRAINED_NAME
from swarm.storage.disk import disk_errors, read_file
from swarm.storage.policies import POLICIES_NAME
from swarm.text.escaping import shell_word

_REPLACED = ("charter.toml", "acceptor", "restarts", "spent", WATERMARK_FILE, f"trainer/{ACCOUNT}")
_WRITTEN_ONCE = ("snapshots", "records", "results")
_READ_BYTES = 1 << 20
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class Piece:
    """One file of a bundle: its bytes, or its path and the number of bytes that count."""

    name: str
    data: bytes | None = None
    path: Path | None = None
    size_bytes: int = 0
    is_constant: bool = False
    """Whether the file at `path` never changes. It may be removed."""

    @classmethod
    def of(cls, name: str, data: bytes) -> "Piece":
        return cls(name, data, None, len(data))

    def parts(self) -> Iterator[bytes]:
        """Yields the file's bytes; every call begins anew. Raises OSError."""
        if self.path is None:
            yield self.data or b""
            return
        left = self.size_bytes
        with self.path.open("rb") as file:
            while left and (part := file.read(min(_READ_BYTES, left))):
                yield part
                left -= len(part)

    def digest(self) -> dict[str, str]:
        """Digests of the bytes. Raises OSError."""
        if self.path is None:
            return digests(BytesIO(self.data or b""))[0]
        with self.path.open("rb") as file:
            return digests(file, self.size_bytes)[0]


def state_pieces(state: Path) -> list[Piece]:
    """Everything that a bundle takes from a state folder. Raises StateError."""
    found = [*_whole(state, HEADS_NAME), *_folder(state, NOTARY_FOLDER)]
    with disk_errors(state / RECEIPTS_NAME):
        receipts = sorted((state / RECEIPTS_NAME).glob("*/*.jsonl"))
    found += [piece for path in receipts for piece in _log(state, path.relative_to(state).as_posix())]
    found += [*_log(state, TRAINED_NAME), *_log(state, LEDGER_NAME)]
    found += [piece for name in _REPLACED for piece in _whole(state, name)]
    found += [*_folder(state, "governance"), *_folder(state, POLICIES_NAME)]
    return found + [piece for name in _WRITTEN_ONCE for piece in _named(state, name)]


def tokenizer_pieces(state: Path, digest: str) -> list[Piece]:
    """The files of the tokenizer with this digest, from the state folder; empty if tokens are bytes.

    Raises:
        ModelError: the tokenizer is missing.
        StateError: the tokenizer cannot be read.
    """
    if not digest:
        return []
    folder = find_tokenizer(state, digest)
    with disk_errors(folder):
        found = [(name, (folder / name).read_bytes()) for name in tokenizer_files(folder)]
    return [Piece.of(f"{STATE_FOLDER}/{TOKENIZER_FOLDER}/{name}", data) for name, data in found]


def model_pieces(state: Path, model: Model) -> list[Piece]:
    """The files of an adopted model, such as buffers and licence. Raises ModelError if some are missing."""
    folder = model_files_of(state, model) if model.files_digest else None
    return [] if folder is None else folder_pieces(folder, f"{STATE_FOLDER}/{folder.name}")


def copy_pieces(pieces: Sequence[Piece], into: Path) -> list[Piece]:
    """Copies the pieces below `into`, where no peer changes or removes them. Files that never change are linked.

    Raises:
        OSError: a file has gone meanwhile, or the disk refuses.
    """
    found: list[Piece] = []
    for piece in pieces:
        target = into / piece.name
        target.parent.mkdir(parents=True, exist_ok=True)
        if not (piece.is_constant and piece.path is not None and _is_linked(piece.path, target)):
            with target.open("xb") as file:
                target.chmod(_OWNER_ONLY)
                file.writelines(piece.parts())
        found.append(replace(piece, data=None, path=target))
    return found


def _is_linked(path: Path, target: Path) -> bool:
    try:
        os.link(path, target)
    except FileNotFoundError:
        raise
    except OSError:
        return False  # another file system, or one without links
    return True


def build_pieces(build: Path) -> list[Piece]:
    """The files of a Sovereign Build, without the checkpoints of an unfinished stage.

    Raises:
        UsageError: there is no such folder.
        LineageError: the build has no statement yet.
    """
    place = f"{BUILDS_FOLDER}/{build.resolve().name}"
    found = [piece for piece in folder_pieces(build, place) if not piece.name.startswith(f"{place}/{WORK_FOLDER}/")]
    if not (build / MODEL_FOLDER / STATEMENT_NAME).is_file():
        command = f"tapestry lineage sign {shell_word(build)} --state STATE"
        raise LineageError(f"{build} has no statement yet: run `{command}` with your peer's state folder")
    return found


def folder_pieces(folder: Path, place: str) -> list[Piece]:
    """Every file below a folder. Raises UsageError or LineageError."""
    with disk_errors(folder):
        return [
            Piece(f"{place}/{name.as_posix()}", None, folder / name, (folder / name).stat().st_size)
            for name in files_of(folder, leave_out=())
        ]


def _whole(state: Path, name: str) -> list[Piece]:
    data = read_file(state / name)
    return [] if data is None else [Piece.of(f"{STATE_FOLDER}/{name}", data)]


def _folder(state: Path, name: str) -> list[Piece]:
    """Small files that the peer may replace at any time, directly in a folder."""
    folder = state / name
    with disk_errors(folder):
        names = sorted(path for path in folder.glob("*") if path.is_file() and path.suffix != ".new")
    return [piece for path in names for piece in _whole(state, path.relative_to(state).as_posix())]


def _named(state: Path, name: str) -> list[Piece]:
    """Files named by their round. Files that were set aside as damaged stay behind."""
    folder = state / name
    with disk_errors(folder):
        paths = sorted(
            path for path in folder.glob("*") if path.name.partition("-")[0].isdecimal() and "." not in path.name
        )
        return [Piece(f"{STATE_FOLDER}/{name}/{path.name}", None, path, path.stat().st_size, True) for path in paths]


def _log(state: Path, name: str) -> list[Piece]:
    """A file that only grows, up to the end of its last whole line."""
    path = state / name
    with disk_errors(path):
        if not path.is_file():
            return []
        size_bytes = path.stat().st_size
        with path.open("rb") as file:
            while size_bytes:
                start = max(0, size_bytes - _READ_BYTES)
                file.seek(start)
                end = file.read(size_bytes - start).rfind(b"\n")
                if end >= 0:
                    size_bytes = start + end + 1
                    break
                size_bytes = start
    return [Piece(f"{STATE_FOLDER}/{name}", None, path, size_bytes)]
