"""Runs that are scaled down in size and time keep their proportions, and their figures come from the peers' events."""

import io
import json

import pytest
from rich.console import Console

from benchmarks import harness
from benchmarks.harness import to_json
from benchmarks.overlap import measure
from benchmarks.overlap.measure import Moment, figures_between
from benchmarks.overlap.rows import ROWS, Row
from benchmarks.wan.machine_load import Reading
from benchmarks.workers.interface import CommitFigures


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_scaled_run_keeps_the_time_shares_of_steps_and_transfers(row: Row) -> None:
    played = row.scaled_run()
    full_steps_s = row.inner_steps * row.step_s
    full_vector_s = 8 * row.parameters / (row.link_mbit_s * 1e6)
    assert played.inner_steps * played.step_s == pytest.approx(full_steps_s / 10)
    assert 8 * played.parameters / played.link_bps == pytest.approx(full_vector_s / 10)
    assert played.parameters == 50_000_000


def test_billion_parameters_at_100_mbit_are_scaled_to_50_mbit() -> None:
    played = ROWS[0].scaled_run()
    assert (played.step_s, played.inner_steps, played.link_bps) == (0.4, 50, 50_000_000)


def _moment(at_s: float, round_number: int, *computed_s: float, counted_parts: int = 8) -> Moment:
    return Moment(
        commits=[
            CommitFigures(
                round=round_number,
                at_s=at_s,
                computed_s=each_s,
                waited_s=at_s / 10,
                planned_steps=50,
                round_s=5.0,
                parts=8,
                counted_parts=counted_parts,
            )
            for each_s in computed_s
        ],
        cpu_s=0.0,
        machine=Reading(at_s, busy=round(at_s), total=2 * round(at_s)),
    )


def test_figures_are_those_between_the_first_and_the_last_commit() -> None:
    moments = [_moment(100.0, 1, 10.0, 20.0), _moment(130.0, 2, 30.0, 40.0, counted_parts=4), _moment(160.0, 3, 50, 50)]
    found = figures_between(moments, ROWS[0].scaled_run())
    assert found.compute_share == pytest.approx((40 / 60 + 30 / 60) / 2)
    assert found.steps_per_round == pytest.approx((40 + 30) / 2 / 0.4 / 2)
    assert found.cpu_wait_share == pytest.approx(0.1)
    assert (found.counted_share, found.round_s, found.busy_share) == (0.75, 5.0, 0.5)


def test_json_has_the_names_of_the_contract_and_the_table_fits() -> None:
    row = ROWS[1]
    measured = figures_between([_moment(0.0, 1, 0.0), _moment(100.0, 2, 70.0)], row.scaled_run())
    result = measure.result(row, measured)
    (parsed,) = json.loads(to_json(measure.Document(machine=harness.fingerprint(), results=(result,))))["results"]
    names = {"name", "parameters", "link_mbit_s", "inner_s", "round_s", "compute_share", "steps_per_round"}
    assert names | {"planned_steps", "counted_share"} <= parsed.keys()
    assert (parsed["inner_s"], parsed["compute_share"], parsed["steps_per_round"]) == (70.0, 0.7, 50.0)
    text = io.StringIO()
    Console(file=text, width=80).print(measure.table([result, result]))
    assert "70.0%" in text.getvalue()
    assert "…" not in text.getvalue()
