"""The `tapestry` command: `app.py` lists the commands, `output.py` prints results and sets exit codes."""

import atexit
import gc
import os
import sys

from peers.cli.name_clashes import describe_name_clash
from peers.machine import windows_errors

_OPENMP_SPIN_COUNT = 1000
"""How often an idle thread of torch polls for work before it sleeps. GNU OpenMP's own default is 300,000."""


def main() -> None:
    """Run the `tapestry` command. This is the entry point of the installed program."""
    open_standard_streams()
    _limit_busy_waiting()
    atexit.register(_skip_final_garbage_collection)

    clash = describe_name_clash("swarm")  # Every command imports this package.
    if clash:
        sys.exit(f"tapestry: {clash}")

    with windows_errors.exit_if_blocked():
        _run_command()


def _run_command() -> None:
    # These are imported here, after the check of names and so that `import peers.cli` stays fast.
    from swarm.platform.streams import prepare_standard_streams
    from swarm.runtime.hub_code import forbid_hub_kernels

    prepare_standard_streams()
    forbid_hub_kernels()
    from peers.cli.app import app

    app()


def _limit_busy_waiting() -> None:
    """Make torch's idle threads sleep soon, here and in child processes, unless the user has chosen how they wait.

    If another program occupies a core, a polling thread keeps the others from running, and a model on the CPU becomes
    several times slower than with one thread. OpenMP reads the setting when torch is imported.
    """
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(_OPENMP_SPIN_COUNT))


def _skip_final_garbage_collection() -> None:
    """Skip the garbage collection at exit, which takes a second once torch has been imported.

    With Triton loaded the collection has to run, because Triton would otherwise report its objects as leaks.
    """
    if "triton" in sys.modules:
        gc.unfreeze()
    else:
        gc.freeze()


def open_standard_streams() -> None:
    """Open the null device in place of each closed standard stream, as pythonw and some old daemons leave them.

    Otherwise the next opened file would get the stream's number, and output would be written into that file.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            null = os.open(os.devnull, os.O_RDWR)
            if null != number:  # It takes the lowest free number, but Windows keeps those of the streams reserved.
                os.dup2(null, number)
                os.close(null)
    if sys.stdout is None:  # pyright: ignore[reportUnnecessaryComparison] - None where it was closed
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115 - a descriptor
    if sys.stderr is None:  # pyright: ignore[reportUnnecessaryComparison]
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
