"""Starts a sandboxed trainer from the program that owns it."""

import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import IO

from swarm.runtime.hub_code import NO_HUB_KERNELS
from swarm.sandbox import places
from swarm.sandbox.levels import CONFINED, NONE
from swarm.sandbox.spec import Spec

CONTROL_VARIABLE, SHARED_VARIABLE = "TAPESTRY_CONTROL_FD", "TAPESTRY_SHARED_FD"
FILE_VARIABLE = "TAPESTRY_FILE_FD"
"""These variables tell a script in which `swarm.join` is called that it runs as a peer's trainer."""
SCRATCH_VARIABLE = "TAPESTRY_SCRATCH"
"""Names the one folder that a sandboxed script can write."""

SCRATCH_NAME = "trainer"
"""Name of that folder, below the state folder."""
TEMPORARY = f"{SCRATCH_NAME}/tmp"

_CACHES = {
    "XDG_CACHE_HOME": "",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "TRITON_CACHE_DIR": "triton",
    "CUDA_CACHE_PATH": "cuda",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MIOPEN_CUSTOM_CACHE_DIR": "miopen",
}
"""Folders for compiled code, below the scratch folder's cache: most libraries would use the home folder."""

_LAUNCHER = Path(__file__).resolve().parent


class Scratch:
    """The folders of a trainer below the state folder: one it can write, and one that its file system is built on."""

    def __init__(self, state: Path) -> None:
        """Makes the folders, and removes the temporary files of an earlier trainer. Raises OSError."""
        self.path = state / SCRATCH_NAME
        """The folder that the trainer can write."""
        self.root = state / "trainer.root"
        self.temporary = state / TEMPORARY
        shutil.rmtree(self.temporary, ignore_errors=True)
        for folder in (self.path, self.root, self.temporary):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)


def start_sandboxed(
    command: Sequence[str],
    *,
    control_fd: int,
    shared_fd: int,
    programs: Sequence[str],
    data: Sequence[Path],
    scratch: Scratch,
    output: int | IO[bytes],
    errors: int | IO[bytes],
    required: str = NONE,
    highest: str = CONFINED,
    has_driver: bool = False,
    own: Sequence[Path] = (),
    withheld: Collection[str] = (),
    file_fd: int = -1,
    nice: int = 0,
) -> subprocess.Popen[bytes]:
    """Starts a command that sees its data, programs and scratch folder, and nothing else.

    Its first message on the control socket is the level reached. Below `required` the process ends instead, with the
    cause.

    Args:
        command: the program and its arguments.
        control_fd: its end of the socket to the node.
        shared_fd: the shared vectors in memory.
        programs: folders and files it may execute, besides Python's.
        data: folders and files it may read.
        scratch: where it may write.
        output: its standard output, as for `subprocess`.
        errors: its standard error.
        required: a level of `swarm.sandbox.levels`.
        highest: the level to stop at, if the host allows more.
        has_driver: whether it starts an accelerator's driver.
        own: other folders that it may write.
        withheld: variables that it does not get of this process's environment.
        file_fd: the shared vectors in a file.
        nice: lowers its priority.
    """
    spec = Spec(
        parent_pid=os.getpid(),
        command=tuple(command),
        control_fd=control_fd,
        shared_fd=shared_fd,
        run=(*places.python_paths(), *(str(Path(path).absolute()) for path in programs)),
        read=tuple(str(path.absolute()) for path in data),
        files=places.system_settings(),
        write=(str(scratch.path.absolute()), *(str(path.absolute()) for path in own)),
        root=str(scratch.root.absolute()),
        folder=str(Path.cwd()),
        required=required,
        highest=highest,
        has_driver=has_driver,
        file_fd=file_fd,
        nice=nice,
    )
    # A proxy's address may hold a password.
    withheld = {*withheld, *(name for name in os.environ if name.lower().endswith("_proxy"))}
    environment = {
        "TORCH_DISABLE_NATIVE_JIT": "1",  # else some products need a C compiler, even without `torch.compile`
        **{name: value for name, value in os.environ.items() if name not in withheld},
        **NO_HUB_KERNELS,
        "TMPDIR": str(scratch.temporary.absolute()),
        **{name: str(scratch.path.absolute() / "cache" / folder) for name, folder in _CACHES.items()},
        CONTROL_VARIABLE: str(control_fd),
        SHARED_VARIABLE: str(shared_fd),
        FILE_VARIABLE: str(file_fd),
        SCRATCH_VARIABLE: str(scratch.path.absolute()),
    }
    process = subprocess.Popen(
        [sys.executable, "-I", "-S", str(_LAUNCHER)],
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=errors,
        env=environment,
        pass_fds=spec.descriptors,
    )
    assert process.stdin is not None
    with process.stdin as pipe:
        pipe.write(spec.encode())
    process.stdin = None  # else `communicate` would flush it
    return process
