"""Writes a run's initial state as a safetensors file, with a tensor named "base" and the model's files.

The *base* is the flat float32 vector of the model's weights, and the model's files are its tokenizer and the like. The
base is built in the file's own pages, so it takes no memory except the kernel's cache, and is on the disk only once.
The header is written last, into space that was left for it. Like the charter, the file is readable by all.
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
from swarm.platform.files import let_others_read, open_removable, rename_path, reserve_space, resize_file, write_all
from swarm.platform.processes import start_child
from swarm.platform.program import Program
from swarm.storage.disk import free_bytes
from swarm.storage.store import snapshot_rounds
from swarm.vector.grid import Vector

_LENGTH_BYTES = 8
_FLOAT_BYTES = 4
_BASE_OFFSET = 2**15
"""The first byte of the base. The header before it has space for about 250 files."""


class InitialStateWriter:
    """An initial state's file while it is being written under a hidden name. Its methods raise StateError."""

    def __init__(self, path: Path, hidden: Path, fd: int) -> None:
        self._path = path
        self._hidden = hidden
        self._fd = fd
        self._elements = 0

    def allocate_base(self, elements: int) -> Vector:
        """Allocate the base in the file, and return it as float32 [N]. The caller fills it before `finish`."""
        size_bytes = _BASE_OFFSET + _FLOAT_BYTES * elements
        with disk_errors(self._path, "write"):
            available_bytes = free_bytes(self._hidden)
            if available_bytes < size_bytes:
                raise StateError(
                    f"the initial state needs {format_size(size_bytes)} of disk space, and "
                    f"{format_size(available_bytes)} are free: make room, or write it to another disk"
                )
            resize_file(self._fd, size_bytes)
            # A page without space on the disk would end the process with SIGBUS.
            reserve_space(self._fd, size_bytes)
            pages = mmap.mmap(self._fd, size_bytes)
        self._elements = elements
        return np.frombuffer(pages, np.float32, offset=_BASE_OFFSET)

    def finish(self, files: Files) -> None:
        """Append the model's files, write the header, and give the file its name."""
        end = _FLOAT_BYTES * self._elements
        header = {"base": {"dtype": "F32", "shape": [self._elements], "data_offsets": [0, end]}}
        with disk_errors(self._path, "write"):
            for name, data in sorted(as_tensors(files).items()):
                header[name] = {"dtype": "U8", "shape": [data.size], "data_offsets": [end, end + data.size]}
                write_all(self._fd, data.data, _BASE_OFFSET + end)
                end += data.size

            text = json.dumps(header).encode().ljust(_BASE_OFFSET - _LENGTH_BYTES)
            if _LENGTH_BYTES + len(text) > _BASE_OFFSET:
                raise StateError(f"{len(files)} files beside the weights are too many: remove some chat templates")
            write_all(self._fd, memoryview(len(text).to_bytes(_LENGTH_BYTES, "little") + text), 0)

            let_others_read(self._fd)
            os.fsync(self._fd)
            rename_path(self._hidden, self._path)


@contextmanager
def create_initial_state_file(path: Path) -> Generator[InitialStateWriter]:
    """Yield a writer for a new file at `path`. Nothing remains unless its `finish` is called. Raises StateError."""
    with ExitStack() as stack:
        with disk_errors(path, "write"):
            hidden = stack.enter_context(hidden_beside(path, "tapestry")) / path.name
            file = stack.enter_context(open_removable(hidden, "w+b"))
        yield InitialStateWriter(path, hidden, file.fileno())


def write_initial_state_from_weights(
    weights: Path | None, model: Model, state: Path, notify: Callable[[str], None]
) -> None:
    """Convert a local model folder into the initial state, so that a new peer need not download that.

    Nothing happens unless `weights` is a complete model folder and the state folder has no state yet. An adapter's
    frozen weights are not its initial state. The node checks the result against the charter
    (`swarm.node.lifecycle.credentials`), and asks the swarm if anything is amiss.
    """
    if weights is None or model.is_adapter or not has_weights(weights) or snapshot_rounds(state):
        return
    notify(f"taking the first weights from {weights}")

    # A separate process does the work, since the supervisor would keep torch's memory for the whole run.
    command = [sys.executable, "-P", "-m", __name__, str(weights), str(state / LOCAL_WEIGHTS_NAME)]
    if model.shares_bias:
        command.append(SHARES_BIAS)
    with start_child(Program(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)) as process:
        try:
            _, errors = process.communicate()
        finally:
            process.kill()  # After Ctrl+C, it may still be running.
    if process.returncode:
        lines = errors.decode(errors="replace").splitlines()
        cause = lines[-1] if lines else "their reader was killed"
        notify(f"these weights cannot be used ({cause}): the peer asks the swarm instead")


def main(weights: Path, out: Path, *, shares_bias: bool) -> None:
    """Write the initial state of a model folder to `out`. `write_initial_state_from_weights` runs this as a process."""
    with importing():
        from peers.models.checkpoint import adopt

    try:
        with create_initial_state_file(out) as file:
            # The outer rule and the chunks only change digests, which are not used.
            checkpoint = adopt(
                weights, Nesterov(momentum=0.0), Reduce(), allocate=file.allocate_base, shares_bias=shares_bias
            )
            file.finish(checkpoint.files)
    except TapestryError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), shares_bias=SHARES_BIAS in sys.argv[3:])
    os._exit(0)  # The file is on the disk, and the peer would otherwise wait for torch's cleanup.
