"""A stand-in for a machine's accelerators."""

from pathlib import Path

from peers.machine.sandboxed import SandboxResult
from swarm.sandbox import levels

CUDA = frozenset({"CUDA"})


def refused() -> SandboxResult:
    return SandboxResult(1, levels.NONE, "", "", "a warning\ntapestry-cause: no device: OS call failed\n")


def machine(root: Path, *names: str) -> Path:
    """A file system with these files."""
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    return root
