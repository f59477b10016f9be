"""Makes the inner steps of real trainers take time without using the processor, as steps on a GPU do.

A tiny model's trainer would otherwise fill a core with steps and rounds while its test waits for something else, such
as another peer's start. `SlowSteps` installs this file as the `sitecustomize` of the processes that a test starts.
"""

import os
import shutil
import struct
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

_DEFAULT_DELAY_S = 0.1
_DELAY_FILE = "step-delay"
_DELAY = struct.Struct("d")


class SlowSteps:
    """Sets the delay of every step in all processes that have `python_path` as their PYTHONPATH."""

    def __init__(self, folder: Path) -> None:
        packages = folder / "site-packages"  # the sandbox lets a trainer read a folder of this name
        packages.mkdir(parents=True)
        shutil.copy(__file__, packages / "sitecustomize.py")
        self.python_path = os.pathsep.join(filter(None, (str(packages), os.environ.get("PYTHONPATH"))))
        self._delay_file = packages / _DELAY_FILE
        self._delay_file.touch()
        self.set_delay(_DEFAULT_DELAY_S)

    def set_delay(self, delay_s: float) -> None:
        """Change the delay, also for trainers that are running."""
        self._delay_s = delay_s
        with self._delay_file.open("r+b") as file:  # in place, so that no trainer finds it empty
            file.write(_DELAY.pack(delay_s))

    @contextmanager
    def full_speed(self) -> Generator[None]:
        """Remove the delay during a block that waits for the model to learn."""
        usual_delay_s = self._delay_s
        self.set_delay(0.0)
        try:
            yield
        finally:
            self.set_delay(usual_delay_s)


class _DelayingImporter(SourceFileLoader):
    """An import hook that adds the delay to `StepPace.count_step`, which every loop calls once in each step."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "swarm.diloco.pace" else None
        if spec is not None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        count_step = module.StepPace.count_step
        delay_file = Path(__file__).with_name(_DELAY_FILE)

        def count_step_after_delay(pace: object) -> None:
            (delay_s,) = _DELAY.unpack(delay_file.read_bytes())
            time.sleep(delay_s)
            count_step(pace)

        module.StepPace.count_step = count_step_after_delay


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _DelayingImporter)
