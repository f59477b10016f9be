"""A spot check on one small simulated card. `test_on_device.py` runs this file.

In a *spot check*, a trainer verifies another peer's update. It computes the gradients of sequences that the peer claims
to have trained on, and reports their cosines with the update.
"""

from collections import deque
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.home.charters import draft
from peers.machine.accelerator import Device, cpu
from peers.machine.device import probe
from peers.training.spot_checks import SpotChecker
from peers.training.step import StepOptions
from swarm.chain.run import Run
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import SpotCheck, SpotCheckFiles, chunk_slices
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL, TRAINING, make_step, record_allocations


class CheckResult(NamedTuple):
    cosines: wire.Cosines
    allocating_functions: list[str]


def check_random_update(device: Device, folder: Path, failing_allocation: int | None = None) -> CheckResult:
    """Check the first chunk of a random update against one sequence."""
    folder.mkdir()
    step = make_step(device, StepOptions(precision="fp32"))
    run = Run(replace(draft(step.model.num_parameters()), training=TRAINING))
    request = wire.OpenAudit(id=7, round=1, chunks=(0,), peers=1, sequences=1)
    (chunk,) = chunk_slices(run, request.round, request.chunks)
    encoded_chunk = bytes(run.codec.encode(np.random.default_rng(0).standard_normal(chunk.stop, np.float32)))
    files = SpotCheckFiles(folder)
    files.give(SpotCheck(request, parts=[(encoded_chunk,)], sequences=[bytes(TOKENS_BL[0].tolist())]))
    checker = SpotChecker(run, step, files, deque())

    # The second call would retry a check that the first had not dropped.
    with record_allocations(failing_allocation) as allocating_functions:
        checker.advance()
        checker.advance()
    return CheckResult(files.cosines(), allocating_functions)


def test_spot_check_matches_the_cpu_and_is_dropped_when_out_of_memory(tmp_path: Path) -> None:
    on_card = check_random_update(probe("sim"), tmp_path / "card")
    on_cpu = check_random_update(cpu(), tmp_path / "cpu")
    assert on_card.cosines.rows[0] == pytest.approx(on_cpu.cosines.rows[0], rel=0.02)

    # Memory runs out at the first allocation that the check makes itself, and so there is no result.
    own_allocation = on_card.allocating_functions.index("peers.training.spot_checks.__call__")
    on_full_card = check_random_update(probe("sim"), tmp_path / "full card", failing_allocation=own_allocation)
    assert on_full_card.cosines == wire.Cosines()
