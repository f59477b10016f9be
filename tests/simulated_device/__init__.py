"""An accelerator of the kind "sim" for torch, written in Python. CPU kernels compute on its bytes.

    machine = Machine(tmp_path, [Card(memory_bytes=2**26, precisions=("fp16",))])
    subprocess.run(command, env=os.environ | machine.environment)
    machine.fill(2**25)  # as a game does, while the command runs

It is as strict as a GPU: no mixing with CPU tensors, no `.numpy()`, limited memory, and non-blocking copies that end
only with a synchronisation. A copy on a second stream gives NaN unless both streams wait for each other. Pinned memory
is limited. Several cards have collectives over gloo. Freed memory stays reserved until the cache is emptied, but is
never fragmented. It has no compiler or kernels of its own.

Torch cannot unload a backend, so only child processes get it. This package is copied for them: its imports are
relative, and this file imports no torch.
"""

from .machine import KIND, Card, Machine

__all__ = ["KIND", "Card", "Machine"]
