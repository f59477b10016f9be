"""`tapestry bench home` reports how many PCs were on, and whether the learning rate's decay would begin on time."""

import msgspec
import pytest
from msgspec.structs import replace

from benchmarks.home import charters, report
from benchmarks.home.bars import judge_decay
from benchmarks.home.figures import Document, Level, SwarmSize
from benchmarks.home.log import Session
from benchmarks.home.measure import swarm_size
from peers.founding.useful_size import predict_useful_size
from tests.unit.benchmarks.home_runs import STORED_RESULT

USEFUL_SIZE = replace(
    predict_useful_size(charters.founded_charter(10**9, 20)), gpus=80, peers_by_batch=80, gpus_by_outer_steps=800
)


def test_pcs_that_take_turns_are_not_on_at_once() -> None:
    # Of 100 s, machine 1 is on all the time, machine 2 in the first quarter, and machine 3 in the second.
    sessions = [Session(1, 0.0), Session(2, 0.0, to_s=25.0), Session(3, 25.0, to_s=50.0)]
    gpus_by_machine = [0, 1, 2, 10]

    size = swarm_size(sessions, gpus_by_machine, 100)

    assert size.pcs == Level(mean=1.5, peak=2)
    assert size.gpus == Level(mean=1 + 2 / 4 + 10 / 4, peak=1 + 10)


def test_a_run_without_sessions_has_size_zero() -> None:
    assert swarm_size([], [0], 100) == SwarmSize(pcs=Level(0, 0), gpus=Level(0, 0))


def test_a_result_is_read_and_shown_with_and_without_the_swarms_size() -> None:
    fields = msgspec.json.decode(STORED_RESULT.read_bytes())
    fields.pop("on", None)  # this is the stored name of the swarm's size
    without_size = msgspec.convert(fields, Document)
    size = SwarmSize(pcs=Level(mean=90, peak=100), gpus=Level(mean=360, peak=400))
    with_size = replace(without_size, swarm_size=size, useful_size=USEFUL_SIZE)

    old_lines = report.lines(without_size)
    (added_line,) = [line for line in report.lines(with_size) if isinstance(line, str) and line not in old_lines]

    assert "90 on average, 100 at the peak" in added_line
    assert "360 and 400" in added_line


@pytest.mark.parametrize(
    ("simulated_days", "decay_day", "is_met"),
    [(1, 2.5, False), (1, 71.9, False), (1, 75, True), (1, 90, False), (0.2, 75, None)],
)
def test_the_decay_must_begin_in_the_last_fifth(simulated_days: float, decay_day: float, is_met: bool | None) -> None:
    planned_days = 90
    setup = replace(msgspec.json.decode(STORED_RESULT.read_bytes(), type=Document).setup, days=simulated_days)

    assert judge_decay(decay_day, planned_days, setup).met is is_met
