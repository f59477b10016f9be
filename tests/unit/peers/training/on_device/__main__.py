"""Runs pytest in a process that was forked from a server, which has imported torch with the simulated device."""

import os
import sys

import pytest
import torch
from simulated_device.driver import DRIVER
from simulated_device.machine import Installed

if __name__ == "__main__":
    DRIVER.machine = Installed.here()  # the cards have changed since the server's start
    torch.seed()  # or the ranks would draw the same random numbers, unlike real ones
    # On busy cores, gloo's thread would preempt the holder of a lock, and then spin on it.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    sys.exit(pytest.main())
