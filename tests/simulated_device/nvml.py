"""Describes NVIDIA's driver and its cards for child processes that use `pynvml`."""

import json
import os
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class NvmlCard:
    """A card or, with a UUID that begins with "MIG-", a slice. Slices must follow all cards."""

    uuid: str = "GPU-0a"
    name: str = "Simulated GPU"
    capability: int | None = 86
    used_bytes: int = 0
    free_bytes: int = 2**33
    trainer_percent: int = 0
    game_percent: int = 0
    tells_utilisation: bool = True
    """False under WSL2 and on a MIG slice."""
    is_partitioned: bool = False
    is_denied: bool = False
    """Whether it belongs to another Slurm job."""


class SimulatedNvml:
    """The library that every process with `environment` finds. It is missing until `show` is called."""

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
        """Set the machine's state from now on. `fault` is what `nvmlInit` does, or the error code that it returns."""
        self.library.parent.mkdir(parents=True, exist_ok=True)
        new = self.library.with_suffix(".new")
        new.write_text(json.dumps({"version": version, "fault": fault, "cards": [asdict(card) for card in cards]}))
        new.replace(self.library)

    def calls(self) -> list[tuple[int, str]]:
        """Return each "init" and "shutdown" so far, after the id of its process."""
        log = self.library.with_name("calls")
        lines = log.read_text().splitlines() if log.exists() else []
        return [(int(pid), call) for pid, call in map(str.split, lines)]
