"""Lets a trainer on a shared machine borrow one more core while it allocates its weights and its optimizer's states.

Most of a large model's set-up is the system's work of providing fresh pages, which is done by the thread that first
writes to them. In a virtual machine, that can take seconds for each GB.
"""

from collections.abc import Generator
from contextlib import contextmanager

import torch

from peers.machine.trainer_memory import TrainerSetup
from swarm.platform.machine import allowed_cores


@contextmanager
def borrowing_spare_core(setup: TrainerSetup) -> Generator[None]:
    """Give torch one more thread for the duration of the context, if the machine is shared and has a core for it."""
    threads = torch.get_num_threads()
    if not setup.is_shared or threads >= allowed_cores():
        yield
        return

    torch.set_num_threads(threads + 1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
