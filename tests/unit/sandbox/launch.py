"""Runs a command in the sandbox, as a node runs its trainer.

The *launcher* is the process that builds the sandbox, tells the node which level of isolation it has reached, and then
starts the command. Here `stand_in_node.py` plays the node.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarm.sandbox import levels

PROGRAMS_FOLDER = Path(__file__).parent
"""The folder of the programs that the tests run in the sandbox."""
PROGRAM_LIMIT_S = 400


@dataclass
class SandboxResult:
    """How a command in the sandbox has ended."""

    report: dict[str, str] | None
    """The launcher's message to the node, or None if it sent none."""
    exit_code: int
    stderr: str

    @property
    def isolation(self) -> str:
        """The level of isolation that the launcher has reached."""
        assert self.report is not None, self.stderr
        return self.report["isolation"]

    @property
    def detail(self) -> str:
        """The launcher's explanation of that level."""
        assert self.report is not None, self.stderr
        return self.report["detail"]


def build_node_command(
    command: Sequence[str],
    *,
    scratch: Path,
    data: Sequence[Path] = (),
    programs: Sequence[Path] = (),
    failing_calls: Mapping[str, int] | None = None,
    required: str = levels.NONE,
    **sandbox_options: object,
) -> list[str]:
    """Return the command line of a stand-in node that starts `command` in the sandbox.

    Args:
        scratch: The folder under which the command may write.
        data: The folders that it may read.
        programs: The folders from which it may run programs.
        failing_calls: System calls that are made to fail, each with its error number, to imitate another host.
        required: The level of isolation that the data policy demands.
        sandbox_options: Further arguments of `start_sandboxed`.
    """
    request = {
        "command": command,
        "scratch": str(scratch),
        "data": [str(folder) for folder in data],
        "programs": [str(folder) for folder in programs],
        "failing_calls": failing_calls or {},
        "required": required,
        "sandbox_options": sandbox_options,
    }
    return [sys.executable, str(PROGRAMS_FOLDER / "stand_in_node.py"), json.dumps(request)]


def run_in_sandbox(
    folder: Path, command: Sequence[str], *, scratch_name: str = "it", wrapper: Sequence[str] = (), **options: object
) -> SandboxResult:
    """Run `command` in a sandbox that can read `folder/data` and write under `folder/scratch_name`.

    Args:
        wrapper: A command line that is put in front of the node's.
        options: Further arguments of `build_node_command`.
    """
    node_command = build_node_command(
        command, scratch=folder / scratch_name, data=[folder / "data"], programs=[PROGRAMS_FOLDER], **options
    )

    # The node inherits a stray descriptor, which the launcher must not pass on.
    with open(os.devnull, "rb") as stray_file:
        os.set_inheritable(stray_file.fileno(), True)
        node = subprocess.run(
            [*wrapper, *node_command], capture_output=True, text=True, timeout=PROGRAM_LIMIT_S, close_fds=False
        )
    assert node.returncode == 0, node.stderr

    _launcher_pid, result_line = node.stdout.splitlines()
    return SandboxResult(**json.loads(result_line))


def build_mount_wrapper(mount_point: Path) -> list[str]:
    """Return a wrapper that mounts an empty file system at `mount_point`, in a mount namespace of its own."""
    script = f'mount -t tmpfs none "{mount_point}" && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"]


def skip_below(level: str, result: SandboxResult) -> None:
    """Skip the rest of a test if this machine has not let the sandbox reach `level`."""
    if not levels.is_enough(result.isolation, level):
        pytest.skip(f"needs the sandbox level {level}, and this machine reaches {result.isolation}: {result.detail}")
