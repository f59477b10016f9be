"""Recognises the errors of a GPU driver that has stopped working, as it may after a suspend, and names the remedy."""

import re
from pathlib import Path

_DRIVER_ERROR = re.compile(
    r"CUDA unknown error|CUDA driver initialization failed|Error 999: unknown error"
    r"|(CUDA error|CUDA driver error|HIP error|\[CUDA\]): (unknown error|unspecified launch failure)"
)


def is_driver_error(text: str) -> bool:
    """Return whether an error message from torch or Triton says that the driver has stopped working."""
    return _DRIVER_ERROR.search(text) is not None


def reset_remedy(root: Path = Path("/")) -> str:
    """Return the steps that reset this machine's GPU driver. `root` is where the system's files are looked for."""
    if (root / "dev/dxg").exists():
        return "run `wsl --shutdown` in Windows and open WSL again, or restart the machine"
    if (root / "dev/nvidiactl").exists():
        # nvidia-smi does not use this module, so it still lists the card while CUDA is broken.
        reload = "sudo modprobe -r nvidia_uvm && sudo modprobe nvidia_uvm"
        return f"end all programs that use CUDA and run `{reload}`, or restart the machine"
    return "restart the machine"


def with_remedy(cause: str) -> str:
    """Add the remedy to the cause of a process's failure, if the driver is to blame and the remedy is missing."""
    if not is_driver_error(cause):
        return cause
    remedy = reset_remedy()
    if remedy in cause:  # The launcher of several ranks has already added it.
        return cause
    return f"the GPU's driver has stopped working, as it may after a suspend ({cause}): {remedy}"
