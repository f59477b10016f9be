"""`tapestry bench overlap` measures how much of their time trainers compute, while rounds run beside their steps.

Each *row* describes a full-size run, which is measured with 50 M parameters and in a tenth of the time.
"""

import json

import pytest

from benchmarks import harness
from benchmarks.harness import to_json
from benchmarks.overlap import measure
from benchmarks.overlap.measure import Moment, figures_between
from benchmarks.overlap.rows import ROWS, Row
from benchmarks.wan.machine_load import Reading
from benchmarks.workers.interface import CommitFigures
from tests.unit.benchmarks.tables import render


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_scaled_run_keeps_the_time_shares_of_steps_and_transfers(row: Row) -> None:
    full_steps_s = row.inner_steps * row.step_s
    full_transfer_s = 8 * row.parameters / (row.link_mbit_s * 1e6)

    scaled = row.scaled_run()

    assert scaled.parameters == 50_000_000
    assert scaled.inner_steps * scaled.step_s == pytest.approx(full_steps_s / 10)
    assert 8 * scaled.parameters / scaled.link_bps == pytest.approx(full_transfer_s / 10)


def test_billion_parameters_at_100_mbit_are_scaled_to_50_mbit() -> None:
    scaled = ROWS[0].scaled_run()

    assert (scaled.step_s, scaled.inner_steps, scaled.link_bps) == (0.4, 50, 50_000_000)


def make_moment(round_number: int, *, at_s: float, computed_s: list[float], counted_parts: int = 8) -> Moment:
    """Return the figures at a commit, given each peer's computing time so far.

    The machine is half busy, peers wait for a CPU a tenth of the time, and a round of 5 s has eight parts of updates.
    """
    commits = [
        CommitFigures(
            round=round_number,
            at_s=at_s,
            computed_s=peer_computed_s,
            waited_s=at_s / 10,
            planned_steps=50,
            round_s=5.0,
            parts=8,
            counted_parts=counted_parts,
        )
        for peer_computed_s in computed_s
    ]
    return Moment(commits=commits, cpu_s=0.0, machine=Reading(at_s, busy=round(at_s), total=2 * round(at_s)))


def test_figures_are_those_between_the_first_and_the_last_commit() -> None:
    scaled = ROWS[0].scaled_run()
    moments = [
        make_moment(1, at_s=100.0, computed_s=[10.0, 20.0]),
        make_moment(2, at_s=130.0, computed_s=[30.0, 40.0], counted_parts=4),
        make_moment(3, at_s=160.0, computed_s=[50.0, 50.0]),
    ]

    figures = figures_between(moments, scaled)

    mean_computed_s = (40 + 30) / 2  # in two rounds, which took 60 s
    assert figures.compute_share == pytest.approx(mean_computed_s / 60)
    assert figures.steps_per_round == pytest.approx(mean_computed_s / scaled.step_s / 2)
    assert figures.cpu_wait_share == pytest.approx(0.1)
    assert figures.counted_share == (4 + 8) / 16
    assert figures.round_s == 5.0
    assert figures.busy_share == 0.5


def test_json_has_the_documented_fields_and_the_table_fits() -> None:
    row = ROWS[1]
    moments = [make_moment(1, at_s=0.0, computed_s=[0.0]), make_moment(2, at_s=100.0, computed_s=[70.0])]
    result = measure.result(row, figures_between(moments, row.scaled_run()))

    (parsed,) = json.loads(to_json(measure.Document(machine=harness.fingerprint(), results=(result,))))["results"]
    table = render(measure.table([result, result]), width=80)

    assert {"name", "parameters", "link_mbit_s", "round_s", "planned_steps", "counted_share"} <= parsed.keys()
    assert (parsed["inner_s"], parsed["compute_share"], parsed["steps_per_round"]) == (70.0, 0.7, 50.0)
    assert "70.0%" in table
    assert "…" not in table
