"""Reads a rank's part of an order's tensors, in the background if the job should train on meanwhile.

The files are mapped, so the file system is asked only when values are used. A thread can copy this rank's *boxes*, or
rectangular shards, to the host's memory beforehand. It reports no error, because the direct read then meets it again.
"""

import math
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from torch import Tensor
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

from . import shared_files, writer
from .boxes import RowRanges, box_slices

Region = tuple[slice, ...]
_FLOAT_BYTES = 4


class Reader:
    """The tensors of one order, whose `files` are in `folder`."""

    def __init__(self, folder: Path, files: Mapping[str, int]) -> None:
        self._folder = folder
        self._files = files
        self._tensors: dict[str, Tensor] | None = None
        self._held: dict[str, tuple[Region, Tensor]] = {}
        self._thread: threading.Thread | None = None

    def read_ahead(self, own_boxes: Mapping[str, ChunkStorageMetadata], rows: RowRanges) -> None:
        """Start to copy this rank's boxes of some rows, unless they would take more than `writer.MAX_HELD_BYTES`."""
        self._thread = threading.Thread(target=lambda: self._hold(own_boxes, rows), daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def tensors(self) -> dict[str, Tensor]:
        """Wait for the files, and return their tensors. Raises OSError or ValueError."""
        if self._thread is not None:
            self._thread.join()
        if self._tensors is None:
            self._tensors = self._map_files()
        return self._tensors

    def values(self, name: str, region: Region) -> Tensor:
        """Return a part of one of the `tensors`."""
        if name in self._held and self._held[name][0] == region:
            return self._held[name][1]
        return self.tensors()[name][region]

    def _map_files(self) -> dict[str, Tensor]:
        tensors: dict[str, Tensor] = {}
        for file_name, size_bytes in self._files.items():
            tensors |= shared_files.await_tensors(self._folder / Path(file_name).name, size_bytes)
        return tensors

    def _hold(self, own_boxes: Mapping[str, ChunkStorageMetadata], rows: RowRanges) -> None:
        with suppress(OSError, LookupError, TypeError, ValueError):
            regions = {name: _region_in(own_boxes[name], *rows[name]) for name in own_boxes.keys() & rows.keys()}
            elements = sum(math.prod(part.stop - part.start for part in region) for region in regions.values())
            if _FLOAT_BYTES * elements <= writer.MAX_HELD_BYTES:
                tensors = self._map_files()
                self._held = {name: (region, tensors[name][region].clone()) for name, region in regions.items()}
                self._tensors = tensors


def _region_in(box: ChunkStorageMetadata, start: int, stop: int) -> Region:
    """Return the part of a range of rows that lies in a box. It may be empty."""
    own_rows, *columns = box_slices(box.offsets, box.sizes)
    first = max(own_rows.start, start)
    last = max(first, min(own_rows.stop, stop))
    return slice(first - start, last - start), *columns
