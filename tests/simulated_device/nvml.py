"""Simulates NVIDIA's driver and GPUs for child processes that query them through NVML, its management library.

A test describes the machine with `SimulatedNvml.show`, which writes a JSON file. In the child process,
`nvml_library.py` answers the calls of `pynvml` from that file.
"""

import json
import os
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class NvmlCard:
    """A simulated GPU, or a slice of one if its UUID begins with "MIG-". List slices after all whole GPUs."""

    uuid: str = "GPU-0a"
    name: str = "Simulated GPU"
    capability: int | None = 86
    """The CUDA compute capability, such as 86 for 8.6, or None if the driver does not report it."""
    used_bytes: int = 0
    free_bytes: int = 2**33
    trainer_percent: int = 0
    """The share of the GPU's time that Tapestry's trainer uses."""
    game_percent: int = 0
    """The share of the GPU's time that another program uses."""
    tells_utilisation: bool = True
    """Whether the driver reports those shares, which it does not under WSL2 or on a MIG slice."""
    is_partitioned: bool = False
    """Whether the GPU is divided into MIG slices."""
    is_denied: bool = False
    """Whether the driver denies access to the GPU, as it does to one that belongs to another Slurm job."""


class SimulatedNvml:
    """A simulated NVML for processes that start with `environment()`. It is not installed until `show` is called."""

    def __init__(self, folder: Path) -> None:
        self._bindings = folder / "nvml-bindings"
        self._bindings.mkdir()
        shutil.copy(Path(__file__).with_name("nvml_library.py"), self._bindings / "pynvml.py")
        self.library = folder / "nvml" / "libnvidia-ml.so.1"
        self._library_path = str(self.library.parent)

    def environment(self, python_path: str | None = None) -> dict[str, str]:
        """Return variables to add to a process's environment. `python_path` replaces this process's PYTHONPATH."""
        paths = filter(None, (str(self._bindings), python_path or os.environ.get("PYTHONPATH")))
        return {"PYTHONPATH": os.pathsep.join(paths), "LD_LIBRARY_PATH": self._library_path}

    def show(self, *cards: NvmlCard, version: str = "580.65.06", fault: int | Literal["hang", "crash"] = 0) -> None:
        """Describe the machine from now on. `fault` makes `nvmlInit` hang, crash, or return this error code."""
        self.library.parent.mkdir(parents=True, exist_ok=True)
        new = self.library.with_suffix(".new")
        new.write_text(json.dumps({"version": version, "fault": fault, "cards": [asdict(card) for card in cards]}))
        new.replace(self.library)

    def calls(self) -> list[tuple[int, str]]:
        """Return the process id and the name ("init" or "shutdown") of each such call so far."""
        log = self.library.with_name("calls")
        lines = log.read_text().splitlines() if log.exists() else []
        return [(int(pid), call) for pid, call in map(str.split, lines)]
