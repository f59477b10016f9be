"""Starts a trainer in a sandbox. This is the parent's side, which describes the sandbox and runs `launcher.py`."""

import os
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import IO

from swarm.platform import libreoffice
from swarm.platform.files import remove_tree
from swarm.runtime.hub_code import NO_HUB_KERNELS
from swarm.sandbox import places
from swarm.sandbox.levels import CONFINED, NONE
from swarm.sandbox.private_folders import move_and_link, remove_link
from swarm.sandbox.spec import Spec

CONTROL_VARIABLE = "TAPESTRY_CONTROL_FD"
SHARED_VARIABLE = "TAPESTRY_SHARED_FD"
FILE_VARIABLE = "TAPESTRY_FILE_FD"
"""These environment variables pass descriptors to a script, and tell `swarm.join` that it runs as a peer's trainer."""
SCRATCH_VARIABLE = "TAPESTRY_SCRATCH"
"""The environment variable that names the folder in which a sandboxed script keeps its results."""

SCRATCH_NAME = "trainer"
"""The name of that folder within the state folder."""
TEMPORARY = f"{SCRATCH_NAME}/tmp"
_CACHE = f"{SCRATCH_NAME}/cache"
_PRIVATE_FOLDERS = (TEMPORARY, _CACHE, f"{SCRATCH_NAME}/datasets")
"""The folders that may hold text. Copies of earlier releases' DPO and GRPO examples cache their rows in the last."""

_CACHES = {
    "XDG_CACHE_HOME": "",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "TRITON_CACHE_DIR": "triton",
    "CUDA_CACHE_PATH": "cuda",
    "MIOPEN_USER_DB_PATH": "miopen",
    "MIOPEN_CUSTOM_CACHE_DIR": "miopen",
}
"""Where libraries should cache compiled code, within `Scratch.cache`. Their default, the home folder, is hidden."""

_LAUNCHER = Path(__file__).resolve().parent
"""This package's folder. Python runs its `__main__.py`, which calls `launcher.main`."""


class Scratch:
    """A trainer's folders."""

    def __init__(self, state: Path, private: Path | None = None) -> None:
        """Create the folders, and remove an earlier trainer's temporary files. Raises OSError.

        Args:
            private: A folder that the node cannot open, for caches and temporary files. By default they are in `state`.
        """
        parent = private or state
        self.path = state / SCRATCH_NAME
        """The folder for the trainer's results, and for the files that it shares with the node."""
        self.root = state / "trainer.root"
        """An empty folder, on which the trainer's own file system is mounted."""
        self.temporary = parent / TEMPORARY
        self.cache = parent / _CACHE
        self.writable = (self.path,) if private is None else (self.path, private / SCRATCH_NAME)
        """The folders that the trainer can write, which contain `temporary` and `cache`."""

        for name in _PRIVATE_FOLDERS:
            remove_link(state / name)
        for folder in (state / TEMPORARY, self.temporary):
            remove_tree(folder, ignore_errors=True)
        for folder in (*self.writable, self.root, self.temporary):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if private is None:
            return

        if self.cache.exists():
            remove_tree(
                state / _CACHE, ignore_errors=True
            )  # Copying a state folder may turn the link into a duplicate.
        else:
            (state / _CACHE).mkdir(exist_ok=True)  # A new cache gets a link too, since a script may use that path.
        for name in _PRIVATE_FOLDERS:
            move_and_link(state / name, private / name)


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
    writable: Sequence[Path] = (),
    withheld: Collection[str] = (),
    file_fd: int = -1,
    nice: int = 0,
    nice_after_s: float = 0.0,
) -> subprocess.Popen[bytes]:
    """Start a command that can see its data, its programs and its scratch folder, and nothing else.

    The first message on the control socket reports the level of isolation that was reached. If that is below
    `required`, the process prints the cause and exits instead. On Windows, that raises TapestryError.

    Args:
        command: The program and its arguments.
        control_fd: The command's end of the socket to the node.
        shared_fd: The descriptor of the vectors that it shares with the node in memory.
        programs: The folders and files that it may execute, besides Python's.
        data: The folders and files that it may read.
        scratch: The folders that it may write.
        output: Its standard output, as for `subprocess`.
        errors: Its standard error.
        required: The lowest acceptable level (`swarm.sandbox.levels`).
        highest: The level to stop at, even if the host allows more. The default is the strongest one.
        has_driver: Whether the command will load the driver of a GPU or another accelerator.
        writable: Further folders that it may write, besides its scratch folder.
        withheld: The environment variables that it must not inherit.
        file_fd: The descriptor of the vectors that it shares in a file, or -1.
        nice: How much to lower its priority.
        nice_after_s: When to lower it. A delay misses processes that have left its group, and is ignored on Windows.
    """
    spec = Spec(
        parent_pid=os.getpid(),
        command=tuple(command),
        control_fd=control_fd,
        shared_fd=shared_fd,
        run=(*places.python_paths(), *libreoffice.needed_paths(), *(str(Path(path).absolute()) for path in programs)),
        read=tuple(str(path.absolute()) for path in data),
        files=places.system_settings(),
        write=tuple(str(path.absolute()) for path in (*scratch.writable, *writable)),
        root=str(scratch.root.absolute()),
        folder=str(Path.cwd()),
        required=required,
        highest=highest,
        has_driver=has_driver,
        file_fd=file_fd,
        nice=nice,
        nice_after_s=nice_after_s,
    )
    environment = _build_environment(spec, scratch, withheld)
    if sys.platform == "win32":
        from swarm.sandbox.unconfined import start_unconfined  # Other systems need not wait for psutil to load.

        return start_unconfined(spec, environment, output, errors)

    # -I and -S keep site packages and PYTHON* variables out of the launcher, which runs before any restriction applies.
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
    process.stdin = None  # Otherwise `communicate` would try to flush the closed pipe.
    return process


def _build_environment(spec: Spec, scratch: Scratch, withheld: Collection[str]) -> dict[str, str]:
    """Return the trainer's environment, which is this process's without its secrets, plus the sandbox's settings."""
    # Without this default, some of torch's products need a C compiler, even without `torch.compile`.
    environment = {"TORCH_DISABLE_NATIVE_JIT": "1"}
    for name, value in os.environ.items():
        is_proxy = name.lower().endswith("_proxy")  # A proxy's address may contain a password.
        if name not in withheld and not is_proxy:
            environment[name] = value
    environment.update(NO_HUB_KERNELS)

    environment["TMPDIR"] = str(scratch.temporary.absolute())
    for name, folder in _CACHES.items():
        environment[name] = str(scratch.cache.absolute() / folder)
    environment[CONTROL_VARIABLE] = str(spec.control_fd)
    environment[SHARED_VARIABLE] = str(spec.shared_fd)
    environment[FILE_VARIABLE] = str(spec.file_fd)
    environment[SCRATCH_VARIABLE] = str(scratch.path.absolute())
    return environment
