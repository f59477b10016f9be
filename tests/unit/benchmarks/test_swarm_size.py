"""`tapestry bench home` counts the PCs that were on, and judges the day of the decay."""

import msgspec
import pytest
from msgspec.structs import replace

from benchmarks.home import charters, report
from benchmarks.home.bars import judge_decay
from benchmarks.home.figures import Document, Level, SwarmSize
from benchmarks.home.log import Session
from benchmarks.home.measure import swarm_size
from peers.founding.useful_size import predict_useful_size
from tests.unit.benchmarks.stored_results import STORED

ENOUGH = replace(
    predict_useful_size(charters.founded_charter(10**9, 20)), gpus=80, peers_by_batch=80, gpus_by_outer_steps=800
)


def test_pcs_that_take_turns_are_not_on_at_once() -> None:
    sessions = [Session(1, 0.0), Session(2, 0.0, to_s=25.0), Session(3, 25.0, to_s=50.0)]
    assert swarm_size(sessions, [0, 1, 2, 10], 100) == SwarmSize(pcs=Level(1.5, 2), gpus=Level(4, 11))
    assert swarm_size([], [0], 100) == SwarmSize(Level(0, 0), Level(0, 0))


def test_a_result_is_read_and_shown_with_and_without_the_swarms_size() -> None:
    fields = {name: value for name, value in msgspec.json.decode(STORED.read_bytes()).items() if name != "on"}
    older = msgspec.convert(fields, Document)
    newer = replace(older, swarm_size=SwarmSize(Level(90, 100), Level(360, 400)), useful_size=ENOUGH)
    before = report.lines(older)
    (size,) = (line for line in report.lines(newer) if isinstance(line, str) and line not in before)
    assert "90 on average, 100 at the peak" in size
    assert "360 and 400" in size


@pytest.mark.parametrize(
    ("days", "decay_day", "met"), [(1, 2.5, False), (1, 71.9, False), (1, 75, True), (1, 90, False), (0.2, 75, None)]
)
def test_the_decay_must_begin_in_the_last_fifth(days: float, decay_day: float, met: bool | None) -> None:
    setup = replace(msgspec.json.decode(STORED.read_bytes(), type=Document).setup, days=days)
    assert judge_decay(decay_day, 90, setup).met is met
