"""Chooses a model that suits the host's machine, and measures how fast the machine trains it."""

import subprocess
import sys
from pathlib import Path

import msgspec

from peers.founding.expected_swarm import MIN_TFLOPS
from peers.machine.accelerator import Device, DeviceChoice
from swarm.errors import DeviceError

_MODEL_FOR_CPUS = "EleutherAI/pythia-14m"
_MODEL_FOR_GPUS = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""A larger model might not fit on the friends' cards, which are unknown here, and would need longer rounds."""


class _Speed(msgspec.Struct):
    """The field of `tapestry bench --json` that a plan needs."""

    tflops: float


def choose_model(device: Device) -> str:
    """Return the Hugging Face id of an open model that this device trains at a useful speed."""
    return _MODEL_FOR_CPUS if device.kind == "cpu" else _MODEL_FOR_GPUS


def measure_tflops(model: Path, device: DeviceChoice) -> float:
    """Return the speed of real training steps for a model's folder or config, in the unit of `found --tflops`.

    `tapestry bench` runs in a process of its own, so that the GPU's memory is free again for the trainer.

    Raises:
        DeviceError: This machine cannot train the model.
    """
    command = [sys.executable, "-P", "-m", "peers", "bench", "--json", f"--model={model}", f"--device={device}"]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if result.returncode:
        lines = result.stderr.decode(errors="replace").splitlines() or ["it was killed, perhaps for lack of memory"]
        cause = lines[-1].removeprefix("tapestry: ").replace("--model", "--adopt")
        raise DeviceError(f"a trial step has failed: {cause}")
    return max(MIN_TFLOPS, msgspec.json.decode(result.stdout, type=_Speed).tflops)
