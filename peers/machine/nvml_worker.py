"""The child process in which NVML, the management library of NVIDIA's driver, runs. `peers.machine.nvml` starts it.

It reads one JSON request a line and answers each with one line, until its input ends. Unless a request says otherwise,
NVML is shut down after it, because an open session keeps a laptop's card awake and keeps the driver's modules from
being reloaded.
"""

import json
import sys
from collections import defaultdict
from functools import cache
from statistics import mean
from typing import Any

import pynvml

Handle = Any
"""NVML's pointer to a card or to a MIG slice."""
Json = dict[str, Any]


def main() -> None:
    """Answer requests until the input ends."""
    for line in sys.stdin:
        print(json.dumps(answer(json.loads(line))), flush=True)


def answer(request: Json) -> Json:
    """Return the fields of `nvml.Answer` for one request."""
    try:
        if request["keeps_session"]:
            _open_lasting_session()
        pynvml.nvmlInit()
        try:
            if request["query"] == "cards":
                cards = [_describe(handle) for handle in _all_handles()]
                return {"version": pynvml.nvmlSystemGetDriverVersion(), "cards": cards}
            return {"loads": _loads(request["uuids"], request["graphics_since_us"], request["own_pids"])}
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError as error:
        return {"error": str(error), "problem": _problem(error)}


@cache
def _open_lasting_session() -> None:
    """Open a session that ends with this process. NVML counts its sessions, so further ones cost nothing."""
    pynvml.nvmlInit()


def _problem(error: Any) -> str:
    """Classify an error as one of `nvml.Problem`."""
    match error.value:
        case pynvml.NVML_ERROR_LIBRARY_NOT_FOUND:
            return "no_library"
        case pynvml.NVML_ERROR_LIB_RM_VERSION_MISMATCH:
            return "version_mismatch"
        case pynvml.NVML_ERROR_GPU_IS_LOST | pynvml.NVML_ERROR_RESET_REQUIRED:
            return "card_lost"
        case _:
            return "other"


def _all_handles() -> list[Handle]:
    """Return the cards that this user may open. A Slurm job, for example, is denied those of other jobs."""
    handles: list[Handle] = []
    for index in range(pynvml.nvmlDeviceGetCount()):
        try:
            handles.append(pynvml.nvmlDeviceGetHandleByIndex(index))
        except pynvml.NVMLError as error:
            if error != pynvml.NVMLError(pynvml.NVML_ERROR_NO_PERMISSION):
                raise
    return handles


def _describe(handle: Handle) -> Json:
    try:
        major, minor = pynvml.nvmlDeviceGetCudaComputeCapability(handle)
        capability = 10 * major + minor
    except pynvml.NVMLError:
        capability = None
    name = pynvml.nvmlDeviceGetName(handle)
    return {"name": name, "capability": capability, "uuid": pynvml.nvmlDeviceGetUUID(handle)}


def _loads(uuids: list[str], graphics_since_us: int | None, own_pids: list[int]) -> list[Json]:
    handles = [_handle_of(uuid) for uuid in uuids] or _all_handles()
    loads: list[Json] = []
    for handle in handles:
        if _is_partitioned(handle):
            continue  # its figures would include other users' slices, which take nothing from ours
        memory = pynvml.nvmlDeviceGetMemoryInfo(handle)
        busy_percent = _busy_percent(handle, graphics_since_us, own_pids)
        loads.append({"used_bytes": memory.used, "free_bytes": memory.free, "busy_percent": busy_percent})
    return loads


def _handle_of(uuid: str) -> Handle:
    """Find a device by torch's UUID, which lacks the prefix by which NVML tells cards from MIG slices."""
    try:
        return pynvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid}")
    except pynvml.NVMLError:
        return pynvml.nvmlDeviceGetHandleByUUID(f"MIG-{uuid}")


def _is_partitioned(handle: Handle) -> bool:
    """Whether this is a whole card that MIG has divided into slices."""
    try:
        mode, _pending = pynvml.nvmlDeviceGetMigMode(handle)
    except pynvml.NVMLError:  # a slice, or a card without MIG
        return False
    return mode == pynvml.NVML_DEVICE_MIG_ENABLE


def _busy_percent(handle: Handle, graphics_since_us: int | None, own_pids: list[int]) -> int:
    """Return the utilisation by all programs or, given a time, by the other ones that have drawn graphics since."""
    try:
        if graphics_since_us is None:
            return int(pynvml.nvmlDeviceGetUtilizationRates(handle).gpu)
        drawing = {process.pid for process in pynvml.nvmlDeviceGetGraphicsRunningProcesses(handle)}
        samples = pynvml.nvmlDeviceGetProcessUtilization(handle, graphics_since_us)
    except pynvml.NVMLError:  # WSL2 and MIG do not report this, and an idle card has no samples
        return 0
    percents_by_pid: defaultdict[int, list[int]] = defaultdict(list)
    for sample in samples:
        if sample.pid in drawing and sample.pid not in own_pids:
            percents_by_pid[sample.pid].append(sample.smUtil)
    return round(sum(mean(percents) for percents in percents_by_pid.values()))


if __name__ == "__main__":
    main()
