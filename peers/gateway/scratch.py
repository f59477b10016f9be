"""Keeps vectors on the gateway's own disk, because they may be as large as the model."""

import tempfile
import weakref
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from peers.gateway.contract import HandOverError
from swarm.platform.files import read_at, write_all
from swarm.vector.grid import Vector

_FLOAT_BYTES = 4


class FileVector:
    """A float32 vector in a nameless file, which disappears with this object. Its methods raise HandOverError."""

    def __init__(self, scratch: Path) -> None:
        with _scratch_errors():
            self._file = tempfile.TemporaryFile(dir=scratch, buffering=0)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def __getitem__(self, part: slice) -> Vector:
        with _scratch_errors():
            data = read_at(self._file.fileno(), _FLOAT_BYTES * (part.stop - part.start), _FLOAT_BYTES * part.start)
            return np.frombuffer(data, np.float32)

    def __setitem__(self, part: slice, values_n: Vector) -> None:
        with _scratch_errors():
            write_all(self._file.fileno(), values_n.data.cast("B"), _FLOAT_BYTES * part.start)


@contextmanager
def _scratch_errors() -> Generator[None]:
    """Report a failure of the gateway's own disk as such, and not as one of the shared folder."""
    try:
        yield
    except OSError as error:
        raise HandOverError(f"the gateway cannot keep its weights in the state folder: {error.strerror}") from None
