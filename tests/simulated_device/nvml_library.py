"""A stand-in for the C library of NVML, NVIDIA's management library, which runs beneath the real Python bindings.

`nvml.py` installs this file under the name `pynvml`. Importing it loads the real `pynvml` and replaces its `CDLL` with
`Library`. Instead of a shared object, that class opens a JSON file of the same name in LD_LIBRARY_PATH. The file
describes the machine, and is read again at each `nvmlInit`.
"""

import json
import os
import sys
import threading
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any

# NVML's return codes.
_SUCCESS = 0
_NOT_SUPPORTED = 3
_NO_PERMISSION = 4
_NOT_FOUND = 6
_INSUFFICIENT_SIZE = 7

# The ids of the imaginary processes that use the GPU.
_DESKTOP_PID = 900
_TRAINER_PID = 1000
_GAME_PID = 2000


class Library:
    """The simulated library, whose methods have the names, arguments and return codes of NVML's C functions.

    Results are written to ctypes arguments, where `._obj` is the object behind a `byref` pointer. A GPU's handle is
    its index plus one, so that no handle is a null pointer.
    """

    def __init__(self, name: str) -> None:
        folders = os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)
        files = [Path(folder, name) for folder in folders if Path(folder, name).exists()]
        if not files:
            raise OSError(f"{name}: cannot open shared object file")
        self._file = files[0]
        self._machine: dict[str, Any] = {}

    def _log(self, call: str) -> None:
        with self._file.with_name("calls").open("a") as log:
            print(os.getpid(), call, file=log)

    def _card(self, handle: Any) -> dict[str, Any]:
        return self._machine["cards"][int.from_bytes(bytes(handle), sys.byteorder) - 1]

    def _open(self, index: int, handle: Any) -> int:
        if self._machine["cards"][index]["is_denied"]:
            return _NO_PERMISSION
        memoryview(handle._obj).cast("B")[:] = (index + 1).to_bytes(8, sys.byteorder)
        return _SUCCESS

    def nvmlInitWithFlags(self, flags: int) -> int:
        self._machine = json.loads(self._file.read_text())
        self._log("init")
        if self._machine["fault"] == "hang":
            threading.Event().wait()
        if self._machine["fault"] == "crash":
            os._exit(139)  # the status that a shell reports for a segmentation fault
        return self._machine["fault"]

    def nvmlShutdown(self) -> int:
        self._log("shutdown")
        return _SUCCESS

    def nvmlSystemGetDriverVersion(self, text: Any, size: Any) -> int:
        text.value = self._machine["version"].encode()
        return _SUCCESS

    def nvmlDeviceGetCount_v2(self, count: Any) -> int:
        count._obj.value = sum(card["uuid"].startswith("GPU-") for card in self._machine["cards"])
        return _SUCCESS

    def nvmlDeviceGetHandleByIndex_v2(self, index: Any, handle: Any) -> int:
        return self._open(index.value, handle)

    def nvmlDeviceGetHandleByUUID(self, uuid: Any, handle: Any) -> int:
        uuids = [card["uuid"].encode() for card in self._machine["cards"]]
        return self._open(uuids.index(uuid.value), handle) if uuid.value in uuids else _NOT_FOUND

    def nvmlDeviceGetName(self, handle: Any, text: Any, size: Any) -> int:
        text.value = self._card(handle)["name"].encode()
        return _SUCCESS

    def nvmlDeviceGetUUID(self, handle: Any, text: Any, size: Any) -> int:
        text.value = self._card(handle)["uuid"].encode()
        return _SUCCESS

    def nvmlDeviceGetCudaComputeCapability(self, handle: Any, major: Any, minor: Any) -> int:
        capability = self._card(handle)["capability"]
        if capability is None:
            return _NOT_SUPPORTED
        major._obj.value, minor._obj.value = divmod(capability, 10)
        return _SUCCESS

    def nvmlDeviceGetMigMode(self, handle: Any, current: Any, pending: Any) -> int:
        if not self._card(handle)["is_partitioned"]:
            return _NOT_SUPPORTED
        current._obj.value = pending._obj.value = 1
        return _SUCCESS

    def nvmlDeviceGetMemoryInfo(self, handle: Any, memory: Any) -> int:
        card = self._card(handle)
        memory._obj.used, memory._obj.free = card["used_bytes"], card["free_bytes"]
        return _SUCCESS

    def nvmlDeviceGetUtilizationRates(self, handle: Any, rates: Any) -> int:
        card = self._card(handle)
        rates._obj.gpu = max(card["trainer_percent"], card["game_percent"])
        return _SUCCESS if card["tells_utilisation"] else _NOT_SUPPORTED

    def nvmlDeviceGetGraphicsRunningProcesses_v3(self, handle: Any, count: Any, processes: Any) -> int:
        count._obj.value = 2
        if processes is None:
            return _INSUFFICIENT_SIZE
        processes[0].pid, processes[1].pid = _DESKTOP_PID, _GAME_PID
        return _SUCCESS

    def nvmlDeviceGetProcessUtilization(self, handle: Any, samples: Any, count: Any, since_us: Any) -> int:
        card = self._card(handle)
        if not card["tells_utilisation"]:
            return _NOT_SUPPORTED
        percents = [(_TRAINER_PID, card["trainer_percent"]), (_GAME_PID, card["game_percent"])]
        sampled = 2 * [(pid, percent) for pid, percent in percents if percent]  # NVML samples a process repeatedly
        count._obj.value = len(sampled)
        if not sampled:
            return _NOT_FOUND
        if samples is None:
            return _INSUFFICIENT_SIZE
        for sample, (pid, percent) in zip(samples, sampled, strict=True):
            sample.pid, sample.smUtil = pid, percent
        return _SUCCESS


def _load_real_bindings() -> None:
    """Replace this module with the real `pynvml`, and make that load `Library` instead of the C library."""
    other_folders = [folder for folder in sys.path if Path(folder) != Path(__file__).parent]
    spec = PathFinder.find_spec("pynvml", other_folders)
    assert spec is not None and spec.loader is not None, "nvidia-ml-py is not installed"
    bindings = sys.modules["pynvml"] = module_from_spec(spec)
    spec.loader.exec_module(bindings)
    vars(bindings)["CDLL"] = Library


if __name__ == "pynvml":
    _load_real_bindings()
