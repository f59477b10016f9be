"""Writes the pieces of a state into a file as they arrive, so that a download survives a restart of its peer.

A state consists of the Shared Base and the outer optimizer's vectors. A *piece* is one chunk of one vector, and has the
index `vector * chunks + chunk`. The file has the format of a checkpoint (a *snapshot*), with holes where pieces are
missing or zero, so a finished download can simply be renamed. `partial.py` decides what is written.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, product
from pathlib import Path

import numpy as np

from swarm.platform.files import remove_file, rename_path, resize_file
from swarm.storage.disk import write_at
from swarm.storage.store import snapshot_header
from swarm.vector.digest import Buffer, chunk_bytes
from swarm.vector.grid import DType, Grid, StateVector
from swarm.vector.stored import is_zeros

_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class Target:
    """The state to download, identified by its round and digest."""

    round: int
    state_digest: bytes


class DownloadFile:
    """The file that lets a download outlive its process. Every method may block, and may raise OSError.

    The file does not list which pieces it has. Releases up to 0.8 wrote no header, and such a file stays without one.
    """

    def __init__(self, folder: Path, grid: Grid, dtypes: Sequence[DType]) -> None:
        self.folder = folder
        self._grid = grid
        self._dtypes = dtypes
        self._vector_offsets = [0, *accumulate(dtype.itemsize * grid.elements for dtype in dtypes)]
        """The byte offset of each vector after the header, followed by their total size."""
        self._header_bytes = 0

    def path(self, target: Target) -> Path:
        return self.folder / f"{target.round:09d}-{target.state_digest.hex()}"

    def targets(self) -> list[Target]:
        """Return the states that have a file in the folder."""
        if not self.folder.is_dir():
            return []
        targets: list[Target] = []
        for path in self.folder.iterdir():
            number, dash, digest = path.name.partition("-")
            if dash and number.isdecimal():
                with suppress(ValueError):  # The file is not ours.
                    targets.append(Target(int(number), bytes.fromhex(digest)))
        return targets

    def open(self, target: Target) -> bool:
        """Create a state's file if necessary, remove those of other states, and return whether it existed before."""
        path = self.path(target)
        header = snapshot_header(self._grid.elements, self._dtypes)
        size_bytes = len(header) + self._vector_offsets[-1]
        self.folder.mkdir(parents=True, exist_ok=True)
        self.remove_all_but(target)

        existed = path.exists()
        if not existed:
            write_at(path, header, 0, mode=_OWNER_ONLY)
            with path.open("r+b") as file:
                resize_file(file.fileno(), size_bytes)
        with path.open("rb") as file:
            # Either the header or the size may be damaged, so one of the two is enough.
            has_header = file.read(len(header)) == header or path.stat().st_size == size_bytes
        self._header_bytes = len(header) if has_header else 0
        return existed

    def pieces(self, target: Target) -> Iterator[tuple[int, StateVector]]:
        """Yield the index and values of each piece that is not all zeros, even if the file has the wrong length."""
        with self.path(target).open("rb") as file:
            file.seek(self._header_bytes)
            for index, (dtype, chunk) in enumerate(product(self._dtypes, range(self._grid.chunks))):
                piece_n = np.zeros(self._grid.length(chunk), dtype)
                if not file.readinto(chunk_bytes(piece_n)):
                    return
                if not is_zeros(piece_n):
                    yield index, piece_n

    def write(self, target: Target, index: int, data: Buffer) -> None:
        """Write one piece at its position in the file."""
        vector, chunk = divmod(index, self._grid.chunks)
        offset_in_vector = self._dtypes[vector].itemsize * self._grid.bounds(chunk).start
        offset = self._header_bytes + self._vector_offsets[vector] + offset_in_vector
        write_at(self.path(target), data, offset, mode=_OWNER_ONLY)

    def rename(self, before: Target, after: Target) -> None:
        rename_path(self.path(before), self.path(after))

    def remove_all_but(self, kept: Target | None) -> None:
        for target in self.targets():
            if target != kept:
                remove_file(self.path(target), missing_ok=True)
