"""Writes state 0 as safetensors: a tensor named "base", and the model's files. Readable for all, like the charter.

The base is made in the file's own pages, so it takes no memory but the kernel's cache, and lies on the disk only once.
The header comes last, into room that was left for it.
"""

import json
import mmap
import os
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from peers.machine.scratch import hidden_beside
from peers.models.hub import has_weights
from peers.terminal.figures import format_size
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import SHARES_BIAS, Model
from swarm.corpora.model_files import Files, as_tensors
from swarm.errors import StateError, TapestryError, disk_errors
from swarm.node.lifecycle.heap import importing
from swarm.node.lifecycle.paths import LOCAL_WEIGHTS_NAME
from swarm.storage.disk import free_bytes
from swarm.storage.store import snapshot_rounds
from swarm.vector.chunk_store import write_all
from swarm.vector.grid import Vector

_LENGTH_BYTES = 8
_BASE_AT = 2**15
"""The first byte of the base. The header before it has room for some 250 files."""


class InitialStateWriter:
    """A state 0 file that is being written. Its methods raise StateError."""

    def __init__(self, path: Path, hidden: Path, fd: int) -> None:
        self._path, self._hidden, self._fd = path, hidden, fd
        self._elements = 0

    def room(self, elements: int) -> Vector:
        """The base, float32 [N], to be filled before `finish`."""
        size_bytes = _BASE_AT + 4 * elements
        with disk_errors(self._path, "write"):
            if (room_bytes := free_bytes(self._hidden)) < size_bytes:
                raise StateError(
                    f"state 0 needs {format_size(size_bytes)} of disk space, and {format_size(room_bytes)} are free: "
                    "make room, or write it to another disk"
                )
            os.ftruncate(self._fd, size_bytes)
            if hasattr(os, "posix_fallocate"):  # a page without room on the disk would end the process with SIGBUS
                os.posix_fallocate(self._fd, 0, size_bytes)
            pages = mmap.mmap(self._fd, size_bytes)
        self._elements = elements
        return np.frombuffer(pages, np.float32, offset=_BASE_AT)

    def finish(self, files: Files) -> None:
        """Adds the files, and gives the whole its name."""
        end = 4 * self._elements
        header = {"base": {"dtype": "F32", "shape": [self._elements], "data_offsets": [0, end]}}
        with disk_errors(self._path, "write"):
            for name, data in sorted(as_tensors(files).items()):
                header[name] = {"dtype": "U8", "shape": [data.size], "data_offsets": [end, end + data.size]}
                write_all(self._fd, data.data, _BASE_AT + end)
                end += data.size
            text = json.dumps(header).encode().ljust(_BASE_AT - _LENGTH_BYTES)
            if _LENGTH_BYTES + len(text) > _BASE_AT:
                raise StateError(f"{len(files)} files beside the weights are too many: remove some chat templates")
            write_all(self._fd, memoryview(len(text).to_bytes(_LENGTH_BYTES, "little") + text), 0)
            os.fchmod(self._fd, 0o644)
            os.fsync(self._fd)
            self._hidden.rename(self._path)


@contextmanager
def create_initial_state_file(path: Path) -> Generator[InitialStateWriter]:
    """Leaves nothing unless `finish` is called. Raises StateError."""
    with ExitStack() as stack:
        with disk_errors(path, "write"):
            hidden = stack.enter_context(hidden_beside(path, "tapestry")) / path.name
            file = stack.enter_context(hidden.open("w+b"))
        yield InitialStateWriter(path, hidden, file.fileno())


def write_initial_state_from_weights(
    weights: Path | None, model: Model, state: Path, say: Callable[[str], None]
) -> None:
    """Leaves state 0 in a state folder that has no state yet, if `weights` is a whole model folder.

    So a new peer need not download it. A process of its own does the work, since the supervisor would keep torch's
    memory for the whole run. The node checks the result against the charter (`swarm.node.lifecycle.credentials`), and
    asks the swarm if anything is amiss. An adapter's frozen weights are not state 0.
    """
    if weights is None or model.is_adapter or not has_weights(weights) or snapshot_rounds(state):
        return
    say(f"taking the first weights from {weights}")
    command = [sys.executable, "-P", "-m", __name__, str(weights), str(state / LOCAL_WEIGHTS_NAME)]
    command += [SHARES_BIAS] if model.shares_bias else []
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        cause = next(reversed(done.stderr.splitlines()), "their reader was killed")
        say(f"these weights cannot be used ({cause}): the peer asks the swarm instead")


def main(weights: Path, out: Path, *, shares_bias: bool) -> None:
    with importing():
        from peers.models.checkpoint import adopt

    try:
        with create_initial_state_file(out) as file:
            # The outer rule and the chunks only change digests, which are not used.
            checkpoint = adopt(weights, Nesterov(momentum=0.0), Reduce(), allocate=file.room, shares_bias=shares_bias)
            file.finish(checkpoint.files)
    except TapestryError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), shares_bias=SHARES_BIAS in sys.argv[3:])
