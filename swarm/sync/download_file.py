"""The file that lets a download outlive its process. Every method raises OSError, and may block.

    STATE/download/000000007-<state digest>     a snapshot's header, then its vectors, with holes for zeros

So a complete file is a snapshot, and is only renamed. Releases up to 0.8 wrote no header, and such a file goes on
without one. The file does not say which pieces it has.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from swarm.storage.disk import write_at
from swarm.storage.store import snapshot_header
from swarm.vector.digest import Buffer, chunk_bytes
from swarm.vector.grid import Grid, Vector

_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class Target:
    """The state that is downloaded."""

    round: int
    state_digest: bytes


class DownloadFile:
    """The one download in a folder. A piece's index is vector x chunks + chunk."""

    def __init__(self, folder: Path, grid: Grid, vectors: int) -> None:
        self.folder, self._grid, self._vectors = folder, grid, vectors
        self._begin = 0
        """Where the first vector lies."""

    def path(self, target: Target) -> Path:
        return self.folder / f"{target.round:09d}-{target.state_digest.hex()}"

    def targets(self) -> list[Target]:
        paths = self.folder.iterdir() if self.folder.is_dir() else []
        return [target for path in paths if (target := _target_of(path.name)) is not None]

    def open(self, target: Target) -> bool:
        """Makes the file of a state, and removes those of others. Returns whether it was there before."""
        path, header = self.path(target), snapshot_header([self._grid.elements] * self._vectors)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.remove_all_but(target)
        was_there, size_bytes = path.exists(), len(header) + 4 * self._vectors * self._grid.elements
        if not was_there:
            write_at(path, header, 0, mode=_OWNER_ONLY)
            os.truncate(path, size_bytes)
        with path.open("rb") as file:
            # Either sign may be damaged.
            has_header = file.read(len(header)) == header or path.stat().st_size == size_bytes
        self._begin = len(header) if has_header else 0
        return was_there

    def pieces(self, target: Target) -> Iterator[tuple[int, Vector]]:
        """Each piece that is not all zeros. A file that ends early, or is too long, is read as far as it goes."""
        with self.path(target).open("rb") as file:
            file.seek(self._begin)
            for index in range(self._vectors * self._grid.chunks):
                piece_n = np.zeros(self._grid.length(index % self._grid.chunks), np.float32)
                if not file.readinto(chunk_bytes(piece_n)):
                    return
                if piece_n.view(np.uint32).any():
                    yield index, piece_n

    def write(self, target: Target, index: int, data: Buffer) -> None:
        vector, chunk = divmod(index, self._grid.chunks)
        offset = self._begin + 4 * (vector * self._grid.elements + self._grid.bounds(chunk).start)
        write_at(self.path(target), data, offset, mode=_OWNER_ONLY)

    def rename(self, before: Target, after: Target) -> None:
        self.path(before).rename(self.path(after))

    def remove_all_but(self, kept: Target | None) -> None:
        for target in self.targets():
            if target != kept:
                self.path(target).unlink(missing_ok=True)


def _target_of(name: str) -> Target | None:
    """The state that a file's name stands for; None for a foreign file."""
    number, dash, digest = name.partition("-")
    if not (dash and number.isdecimal()):
        return None
    try:
        return Target(int(number), bytes.fromhex(digest))
    except ValueError:
        return None
