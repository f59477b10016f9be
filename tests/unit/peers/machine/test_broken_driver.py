"""If NVIDIA's driver fails or hangs, as after a suspend, nothing waits for ever and the message names the remedy.

Tapestry learns about the driver in two ways: from NVML, the driver's query library, which is simulated here, and from a
*probe*, a sandboxed process in which torch tries to use the GPU. The tests replace the probe by its result.
"""

import signal
import subprocess
import sys
from pathlib import Path
from typing import Literal
from unittest.mock import patch

import pytest

from peers.machine import discovery, sandboxed
from peers.machine.drivers import AcceleratorError
from peers.machine.sandboxed import SandboxResult
from swarm.node.lifecycle import driver_errors
from swarm.node.lifecycle.spawn import read_cause
from swarm.sandbox.levels import CONFINED, NONE
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.fake_machine import CUDA_BUILD, create_files, failed_probe

RELOAD_REMEDY = "`sudo modprobe -r nvidia_uvm && sudo modprobe nvidia_uvm`, or restart the machine"
LINUX_FILES = ("dev/nvidia0", "dev/nvidiactl", "dev/nvidia-uvm")
WSL2_FILES = ("dev/dxg", "usr/lib/wsl/lib/libcuda.so.1")

# NVML's return codes.
SUCCESS = 0
GPU_IS_LOST = 15
VERSION_MISMATCH = 18

# What a process writes to stderr when it loses the driver at different moments.
STDERR_AT_START = "tapestry-cause: CUDA unknown error - this may be due to an incorrectly set up environment\n"
STDERR_IN_A_STEP = """Traceback (most recent call last):
  File "step.py", line 1, in backward
torch.AcceleratorError: CUDA error: unspecified launch failure
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""
STDERR_IN_A_DESTRUCTOR = """terminate called after throwing an instance of 'c10::AcceleratorError'
  what():  CUDA error: unknown error
frame #0: c10::Error::Error
"""

FAILED_PROBE = failed_probe(STDERR_AT_START)
TIMED_OUT_PROBE = SandboxResult(-signal.SIGKILL, CONFINED, detail="", output="", errors="", timed_out=True)


def error_after_probe(root: Path, probe: SandboxResult) -> str:
    """Return the message that a user gets on the machine at `root`, if its probe ends like this."""
    with pytest.raises(AcceleratorError) as raised:
        discovery.find(root=root, built_for=CUDA_BUILD, attempt=lambda _: probe)
    return str(raised.value)


@pytest.mark.parametrize(
    ("files", "probe", "remedy"),
    [
        pytest.param(LINUX_FILES, FAILED_PROBE, RELOAD_REMEDY, id="fails on Linux"),
        pytest.param(WSL2_FILES, FAILED_PROBE, "`wsl --shutdown`", id="fails on WSL2"),
        pytest.param(LINUX_FILES, TIMED_OUT_PROBE, RELOAD_REMEDY, id="hangs on Linux"),
    ],
)
def test_a_card_that_is_listed_but_does_not_start_needs_a_reset(
    files: tuple[str, ...], probe: SandboxResult, remedy: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard())

    message = error_after_probe(create_files(tmp_path, *files), probe)

    assert message.count(remedy) == 1
    assert "nvidia-smi" not in message


@pytest.mark.parametrize(
    ("fault", "reason"),
    [(VERSION_MISMATCH, "was updated"), (GPU_IS_LOST, "lost the card"), ("hang", "stopped answering")],
)
def test_a_driver_that_fails_its_query_needs_a_restart(
    fault: int | Literal["hang"], reason: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(fault=fault)
    create_files(tmp_path, *LINUX_FILES)

    with patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60):
        message = error_after_probe(tmp_path, failed_probe("tapestry-cause: Error 804"))

    assert "restart the machine, because" in message
    assert reason in message


@pytest.mark.parametrize(("fault", "expected_levels"), [("hang", [CONFINED]), (SUCCESS, [CONFINED, NONE])])
def test_a_timeout_is_followed_by_another_attempt_only_if_the_driver_answers(
    fault: int | Literal["hang"], expected_levels: list[str], nvml: SimulatedNvml, tmp_path: Path
) -> None:
    """If the driver answers, the sandbox may be what stops the probe, so a second probe runs without one."""
    nvml.show(NvmlCard(), fault=fault)

    with (
        patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60),
        patch.object(discovery, "run_inside", return_value=TIMED_OUT_PROBE) as run_inside,
    ):
        result = discovery.try_start("cuda", (tmp_path,)).result

    assert result.timed_out
    assert [call.kwargs["highest"] for call in run_inside.call_args_list] == expected_levels


def test_probe_that_survives_sigkill_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    command = (sys.executable, "-I", "-S", "-c", "import signal; signal.pause()")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as stuck_probe:
        monkeypatch.setattr(sandboxed, "start_sandboxed", lambda *_, **__: stuck_probe)
        monkeypatch.setattr(sandboxed, "_EXIT_TIMEOUT_S", 0.01)
        try:
            # Killing has no effect, as with a process that is stuck inside the driver.
            with patch.object(stuck_probe, "kill"):
                result = sandboxed.run_inside(command, limit_s=0.01)
        finally:
            stuck_probe.kill()

    assert result.timed_out
    assert result.code == -signal.SIGKILL
    assert result.cause == "the attempt did not end in time"


@pytest.mark.parametrize(
    ("stderr", "exit_code", "cuda_error"),
    [
        pytest.param(STDERR_AT_START, 1, "CUDA unknown error", id="at the start"),
        pytest.param(STDERR_IN_A_STEP, 1, "launch failure", id="in a step"),
        pytest.param(STDERR_IN_A_DESTRUCTOR, -signal.SIGABRT, "unknown error", id="in a destructor"),
    ],
)
def test_a_trainer_that_loses_its_driver_names_the_remedy(
    stderr: str, exit_code: int, cuda_error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    linux_remedy = driver_errors.reset_remedy(create_files(tmp_path, *LINUX_FILES))
    monkeypatch.setattr(driver_errors, "reset_remedy", lambda: linux_remedy)

    cause = read_cause(stderr.encode(), exit_code)

    assert cuda_error in cause
    assert cause.endswith(RELOAD_REMEDY)
    # With several GPUs, a launcher passes a rank's cause on. The remedy is not added a second time.
    launchers_cause = f"rank 1 of the trainer's 2: {cause}"
    assert read_cause(f"tapestry-cause: {launchers_cause}".encode(), 1) == launchers_cause


def test_failed_assertion_in_a_kernel_is_not_blamed_on_the_driver() -> None:
    error = "CUDA error: device-side assert triggered"

    assert read_cause(error.encode(), 1) == error


def test_torchs_warning_about_the_driver_is_not_taken_for_the_cause() -> None:
    # Torch warns like this in a trainer that uses the CPU, and carries on.
    warning = b"UserWarning: CUDA initialization: CUDA unknown error - this may be due to\n"

    assert read_cause(warning + b"ValueError: no text", 1) == "ValueError: no text"
    assert read_cause(warning, -signal.SIGKILL) == ""


@pytest.mark.parametrize(
    "error",
    [
        "ImportError: libcudnn.so.9: cannot open shared object file: No such file or directory",
        "ImportError: /lib/libcusparse.so.12: undefined symbol: __nvJitLinkComplete_12_4",
    ],
)
def test_a_broken_installation_of_torch_needs_no_reset(error: str, nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())

    message = error_after_probe(create_files(tmp_path, *LINUX_FILES), failed_probe(error))

    assert "LD_LIBRARY_PATH" in message
    assert RELOAD_REMEDY not in message


def test_missing_library_of_the_driver_is_not_blamed_on_torch(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    error = "OSError: libcuda.so.1: cannot open shared object file: No such file or directory"

    message = error_after_probe(create_files(tmp_path, *LINUX_FILES), failed_probe(error))

    assert "LD_LIBRARY_PATH" not in message
    assert RELOAD_REMEDY in message
