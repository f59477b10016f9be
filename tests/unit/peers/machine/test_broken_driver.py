"""A driver that fails or hangs, as after a suspend: nothing waits for ever, and the message names the remedy."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from peers.machine import discovery, sandboxed
from peers.machine.drivers import AcceleratorError
from peers.machine.sandboxed import SandboxResult
from swarm.node.lifecycle import driver_errors
from swarm.node.lifecycle.spawn import read_cause
from swarm.sandbox.levels import CONFINED, NONE
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.fake_machine import CUDA, machine

RELOAD = "`sudo modprobe -r nvidia_uvm && sudo modprobe nvidia_uvm`, or restart the machine"
LINUX = ("dev/nvidia0", "dev/nvidiactl", "dev/nvidia-uvm")
WSL2 = ("dev/dxg", "usr/lib/wsl/lib/libcuda.so.1")
AT_START = "tapestry-cause: CUDA unknown error - this may be due to an incorrectly set up environment\n"
IN_A_STEP = """Traceback (most recent call last):
  File "step.py", line 1, in backward
torch.AcceleratorError: CUDA error: unspecified launch failure
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""
IN_A_DESTRUCTOR = """terminate called after throwing an instance of 'c10::AcceleratorError'
  what():  CUDA error: unknown error
frame #0: c10::Error::Error
"""
FAILED = SandboxResult(1, NONE, "", "", AT_START)
TIMED_OUT = SandboxResult(-9, CONFINED, "", "", "", timed_out=True)


def refusal(root: Path, came: SandboxResult) -> str:
    with pytest.raises(AcceleratorError) as raised:
        discovery.find(root=root, built_for=CUDA, attempt=lambda _: came)
    return str(raised.value)


@pytest.mark.parametrize(
    ("files", "came", "remedy"),
    [(LINUX, FAILED, RELOAD), (WSL2, FAILED, "`wsl --shutdown`"), (LINUX, TIMED_OUT, RELOAD)],
)
def test_a_card_that_is_listed_but_does_not_start_needs_a_reset(
    files: tuple[str, ...], came: SandboxResult, remedy: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard())
    message = refusal(machine(tmp_path, *files), came)
    assert message.count(remedy) == 1
    assert "nvidia-smi" not in message


@pytest.mark.parametrize(
    ("fault", "reason"), [(18, "was updated"), (15, "lost the card"), ("hang", "stopped answering")]
)
def test_a_driver_that_fails_its_query_needs_a_restart(
    fault: int, reason: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(fault=fault)
    with patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60):
        message = refusal(machine(tmp_path, *LINUX), replace(FAILED, errors="tapestry-cause: Error 804"))
    assert "restart the machine, because" in message
    assert reason in message


@pytest.mark.parametrize(("fault", "levels"), [("hang", [CONFINED]), (0, [CONFINED, NONE])])
def test_a_timeout_is_followed_by_another_attempt_only_if_the_driver_answers(
    fault: int, levels: list[str], nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard(), fault=fault)
    with (
        patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60),
        patch.object(discovery, "run_inside", return_value=TIMED_OUT) as run_inside,
    ):
        assert discovery.try_start("cuda", (tmp_path,)).result.timed_out
    assert [call.kwargs["highest"] for call in run_inside.call_args_list] == levels


def test_probe_that_survives_sigkill_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    command = (sys.executable, "-I", "-S", "-c", "import signal; signal.pause()")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as stuck:
        monkeypatch.setattr(sandboxed, "start_sandboxed", lambda *_, **__: stuck)
        monkeypatch.setattr(sandboxed, "_EXIT_TIMEOUT_S", 0.01)
        try:
            with patch.object(stuck, "kill"):
                came = sandboxed.run_inside(command, 0.01)
        finally:
            stuck.kill()
    assert (came.code, came.timed_out, came.cause) == (-9, True, "the attempt did not end in time")


@pytest.mark.parametrize(
    ("errors", "code", "words"),
    [(AT_START, 1, "CUDA unknown error"), (IN_A_STEP, 1, "launch failure"), (IN_A_DESTRUCTOR, -6, "unknown error")],
)
def test_a_trainer_that_loses_its_driver_names_the_remedy(
    errors: str, code: int, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remedy = driver_errors.reset_remedy(machine(tmp_path, *LINUX))
    monkeypatch.setattr(driver_errors, "reset_remedy", lambda: remedy)
    cause = read_cause(errors.encode(), code)
    assert words in cause
    assert cause.endswith(RELOAD)
    through_launcher = read_cause(f"tapestry-cause: rank 1 of the trainer's 2: {cause}".encode(), 1)
    assert through_launcher == f"rank 1 of the trainer's 2: {cause}"


def test_other_failures_are_not_blamed_on_the_driver() -> None:
    assert read_cause(b"CUDA error: device-side assert triggered", 1) == "CUDA error: device-side assert triggered"
    # Torch warns like this in a trainer that uses the CPU, and carries on.
    warning = b"UserWarning: CUDA initialization: CUDA unknown error - this may be due to\n"
    assert read_cause(warning + b"ValueError: no text", 1) == "ValueError: no text"
    assert read_cause(warning, -9) == ""


@pytest.mark.parametrize(
    ("error", "is_torchs"),
    [
        ("ImportError: libcudnn.so.9: cannot open shared object file: No such file or directory", True),
        ("ImportError: /lib/libcusparse.so.12: undefined symbol: __nvJitLinkComplete_12_4", True),
        ("OSError: libcuda.so.1: cannot open shared object file: No such file or directory", False),
    ],
)
def test_a_broken_installation_of_torch_needs_no_reset(
    error: str, is_torchs: bool, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard())
    message = refusal(machine(tmp_path, *LINUX), replace(FAILED, errors=error))
    assert ("LD_LIBRARY_PATH" in message) == is_torchs
    assert (RELOAD in message) != is_torchs
