"""A spot check on one small card."""

from collections import deque
from pathlib import Path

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
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL, TRAINING, failing, step_on


def test_spot_check_matches_the_cpu_and_is_dropped_when_out_of_memory(tmp_path: Path) -> None:
    def audit(device: Device, failing_allocation: int | None = None) -> tuple[wire.Cosines, list[str]]:
        (folder := tmp_path / f"{device.kind}-{failing_allocation}").mkdir()
        step = step_on(device, StepOptions(precision="fp32"))
        files = SpotCheckFiles(folder)
        run = Run(replace(draft(step.model.num_parameters()), training=TRAINING))
        (place,) = chunk_slices(run, 1, (0,))
        part = bytes(run.codec.encode(np.random.default_rng(0).standard_normal(place.stop, np.float32)))
        files.give(SpotCheck(wire.OpenAudit(7, 1, (0,), 1, 1), [(part,)], [bytes(TOKENS_BL[0].tolist())]))
        auditing = SpotChecker(run, step, files, deque())
        with failing(failing_allocation) as callers:
            auditing.advance()
            auditing.advance()
        return files.cosines(), callers

    ours, callers = audit(probe("sim"))
    assert ours.rows[0] == pytest.approx(audit(cpu())[0].rows[0], rel=0.02)
    assert audit(probe("sim"), callers.index("peers.training.spot_checks.__call__"))[0] == wire.Cosines()
