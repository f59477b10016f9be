"""The benchmark's hivemind worker, which times the phases of a round by polling."""

import asyncio
from unittest.mock import Mock

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
from hivemind.averaging.control import AveragingStage, StepControl

from benchmarks.engines.hivemind_baseline import HivemindWorker


def test_all_reduce_between_two_polls_still_has_a_duration() -> None:
    # At the first poll, hivemind is still looking for a group. At the second, two peers have finished averaging.
    control = Mock(spec=StepControl, stage=AveragingStage.LOOKING_FOR_GROUP)
    control.done.side_effect = [False, True]
    control.result.return_value = {"one": None, "other": None}
    worker = HivemindWorker()
    worker._averager = Mock(step=Mock(return_value=control))

    figures = asyncio.run(worker.round())

    assert figures.data_s > 0
    assert figures.group_size == 2
