"""Selects and copies the files of an exit bundle, so that they are consistent although the peer may be running.

An exit bundle is the archive that a leaving peer takes along (`write.py`). Each of its files is a *piece*. A
state folder has three kinds of file:

- Small files that the peer replaces atomically are read into memory at once.
- Logs, which only grow, are copied up to their last complete line.
- Files that never change (records, checkpoints and means) are listed by name. If one has been deleted by the time that
  `copy_pieces` reaches it, the caller starts again.

A file is always read before the files that it refers to: the signed hashes of a ledger (its *heads*) and other peers'
receipts before that ledger, and checkpoints before the records that they need. So no reference in the copy is dangling.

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
from swarm.sovereignty.withdrawn import WITHDRAWN_NAME
from swarm.storage.disk import disk_errors, read_file
from swarm.storage.passport_log import PASSPORTS_NAME
from swarm.storage.policies import POLICIES_NAME
from swarm.text.escaping import shell_word

_SMALL_FILES = ("charter.toml", "acceptor", "restarts", "spent", WATERMARK_FILE, f"trainer/{ACCOUNT}")
_IMMUTABLE_FOLDERS = ("snapshots", "records", "results")
_READ_BYTES = 1 << 20
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class BundleFile:
    """One file of a bundle, given either as bytes or as the first `size_bytes` of a file on disk."""

    name: str
    """The file's path inside the bundle."""
    data: bytes | None = None
    path: Path | None = None
    size_bytes: int = 0
    is_constant: bool = False
    """Whether the file at `path` never changes, although it may be deleted."""

    @classmethod
    def of(cls, name: str, data: bytes) -> BundleFile:
        """Return a piece with this content."""
        return cls(name, data=data, size_bytes=len(data))

    def parts(self) -> Iterator[bytes]:
        """Yield the file's bytes from the beginning. Raises OSError."""
        if self.path is None:
            yield self.data or b""
            return
        remaining_bytes = self.size_bytes
        with self.path.open("rb") as file:
            while remaining_bytes:
                part = file.read(min(_READ_BYTES, remaining_bytes))
                if not part:
                    break
                yield part
                remaining_bytes -= len(part)

    def digest(self) -> dict[str, str]:
        """Return the digests of the file's bytes, by algorithm. Raises OSError."""
        if self.path is None:
            return digests(BytesIO(self.data or b""))[0]
        with self.path.open("rb") as file:
            return digests(file, self.size_bytes)[0]


def state_pieces(state: Path) -> list[BundleFile]:
    """Return everything that a bundle takes from a state folder. Raises StateError."""
    # The order matters: each file comes before those that it refers to.
    pieces = _read_small_file(state, HEADS_NAME)
    pieces += _read_small_files(state, NOTARY_FOLDER)
    with disk_errors(state / RECEIPTS_NAME):
        receipts = sorted((state / RECEIPTS_NAME).glob("*/*.jsonl"))
    for path in receipts:
        pieces += _list_log(state, path.relative_to(state).as_posix())
    pieces += _list_log(state, TRAINED_NAME)
    pieces += _list_log(state, LEDGER_NAME)
    pieces += _list_log(state, WITHDRAWN_NAME)  # without it, a restored peer would train on that data again
    pieces += _list_log(state, PASSPORTS_NAME)
    for name in _SMALL_FILES:
        pieces += _read_small_file(state, name)
    pieces += _read_small_files(state, "governance")
    pieces += _read_small_files(state, POLICIES_NAME)
    for name in _IMMUTABLE_FOLDERS:
        pieces += _list_round_files(state, name)
    return pieces


def tokenizer_pieces(state: Path, digest: str) -> list[BundleFile]:
    """Return the files of the tokenizer with this digest. A run whose tokens are bytes has none.

    Raises:
        ModelError: the tokenizer is missing.
        StateError: the tokenizer cannot be read.
    """
    if not digest:
        return []
    folder = find_tokenizer(state, digest)
    with disk_errors(folder):
        return [
            BundleFile.of(f"{STATE_FOLDER}/{TOKENIZER_FOLDER}/{name}", (folder / name).read_bytes())
            for name in tokenizer_files(folder)
        ]


def model_pieces(state: Path, model: Model) -> list[BundleFile]:
    """Return the files of an adopted model, such as buffers and licence. Raises ModelError if some are missing."""
    if not model.files_digest:
        return []
    folder = model_files_of(state, model)
    if folder is None:
        return []
    return folder_pieces(folder, f"{STATE_FOLDER}/{folder.name}")


def copy_pieces(pieces: Sequence[BundleFile], into: Path) -> list[BundleFile]:
    """Copy the pieces below `into`, out of the peer's reach, and return the copies. Constant files are hard-linked.

    Raises:
        OSError: a file has been deleted meanwhile, or the disk refuses.
    """
    copies: list[BundleFile] = []
    for piece in pieces:
        target = into / piece.name
        target.parent.mkdir(parents=True, exist_ok=True)
        is_linked = piece.is_constant and piece.path is not None and _try_link(piece.path, target)
        if not is_linked:
            with target.open("xb") as file:
                target.chmod(_OWNER_ONLY)
                file.writelines(piece.parts())
        copies.append(replace(piece, data=None, path=target))
    return copies


def _try_link(path: Path, target: Path) -> bool:
    try:
        os.link(path, target)
    except FileNotFoundError:
        raise
    except OSError:
        return False  # another file system, or one without links
    return True


def build_pieces(build: Path) -> list[BundleFile]:
    """Return the files of a Sovereign Build, without the checkpoints of an unfinished stage.

    Raises:
        UsageError: there is no such folder.
        LineageError: the build has no statement yet.
    """
    prefix = f"{BUILDS_FOLDER}/{build.resolve().name}"
    pieces = [piece for piece in folder_pieces(build, prefix) if not piece.name.startswith(f"{prefix}/{WORK_FOLDER}/")]
    if not (build / MODEL_FOLDER / STATEMENT_NAME).is_file():
        command = f"tapestry lineage sign {shell_word(build)} --state STATE"
        raise LineageError(f"{build} has no statement yet: run `{command}` with your peer's state folder")
    return pieces


def folder_pieces(folder: Path, prefix: str) -> list[BundleFile]:
    """Return every file below a folder, under `prefix` in the bundle. Raises UsageError or LineageError."""
    with disk_errors(folder):
        return [
            BundleFile(f"{prefix}/{name.as_posix()}", path=folder / name, size_bytes=(folder / name).stat().st_size)
            for name in files_of(folder, leave_out=())
        ]


def _read_small_file(state: Path, name: str) -> list[BundleFile]:
    """Read a file that the peer may replace at any time. The list is empty if the file does not exist."""
    data = read_file(state / name)
    return [] if data is None else [BundleFile.of(f"{STATE_FOLDER}/{name}", data)]


def _read_small_files(state: Path, name: str) -> list[BundleFile]:
    """Read all such files directly inside a folder, except for those that are still being written."""
    folder = state / name
    with disk_errors(folder):
        paths = sorted(path for path in folder.glob("*") if path.is_file() and path.suffix != ".new")
    return [piece for path in paths for piece in _read_small_file(state, path.relative_to(state).as_posix())]


def _list_round_files(state: Path, name: str) -> list[BundleFile]:
    """List the files that are named after their round. Those that were set aside as damaged have a suffix."""
    folder = state / name
    pieces: list[BundleFile] = []
    with disk_errors(folder):
        for path in sorted(folder.glob("*")):
            if path.name.partition("-")[0].isdecimal() and "." not in path.name:
                bundle_name = f"{STATE_FOLDER}/{name}/{path.name}"
                pieces.append(BundleFile(bundle_name, path=path, size_bytes=path.stat().st_size, is_constant=True))
    return pieces


def _list_log(state: Path, name: str) -> list[BundleFile]:
    """List a file that only grows, up to the end of its last complete line."""
    path = state / name
    with disk_errors(path):
        if not path.is_file():
            return []
        size_bytes = _complete_lines_bytes(path)
    return [BundleFile(f"{STATE_FOLDER}/{name}", path=path, size_bytes=size_bytes)]


def _complete_lines_bytes(path: Path) -> int:
    """Return the size of a file up to and including its last newline, searching backwards from its end."""
    end = path.stat().st_size
    with path.open("rb") as file:
        while end:
            start = max(0, end - _READ_BYTES)
            file.seek(start)
            newline = file.read(end - start).rfind(b"\n")
            if newline >= 0:
                return start + newline + 1
            end = start
    return 0
