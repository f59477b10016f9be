"""`tapestry bench home --members` simulates a consortium of clusters with secure sums."""

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from benchmarks.home.consortium import charters, report
from benchmarks.home.consortium.job import Jobs, Schedule
from benchmarks.home.consortium.play import play
from benchmarks.home.consortium.setup import MOE_PARAMETERS, ConsortiumSetup, draw_failures
from benchmarks.home.consortium.site import Site
from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from tests.long import LONG
from tests.unit.benchmarks.home_runs import STORED_RESULT, run_bench_home

SMALL_RUN = ConsortiumSetup(members=4, parameters=10**9, tflops=1000, rounds=4)


@pytest.fixture(scope="module")
def healthy_run() -> Any:
    options = ["--members", "4", "--secure", "--parameters", "1B", "--tflops", "1000", "--rounds", "4", "--json"]
    result = run_bench_home(*options)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_a_healthy_consortium_commits_its_rounds_and_repeats_nothing(healthy_run: Any) -> None:
    assert healthy_run["errors"] == []
    assert healthy_run["rounds"] == 4
    assert healthy_run["failed_sums"] == 0
    assert healthy_run["repeated_upload_share"] == 0


def test_the_result_has_the_fields_of_a_run_of_pcs(healthy_run: Any) -> None:
    assert json.loads(STORED_RESULT.read_bytes()).keys() <= healthy_run.keys()


def test_all_of_the_jobs_time_is_accounted_for(healthy_run: Any) -> None:
    shares = healthy_run["job_time_shares"]

    assert sum(shares.values()) == pytest.approx(1, abs=0.001)
    assert healthy_run["compute_share"] == shares["computing"]


def test_a_run_in_which_no_job_ends_loses_no_step_but_is_too_short_to_be_judged(healthy_run: Any) -> None:
    (bar,) = (bar for bar in healthy_run["bars"] if bar["name"] == "token_cost")

    assert healthy_run["counted_share"] == pytest.approx(1, abs=0.01)
    assert 0 < healthy_run["tokens_per_gpu_hour"] < healthy_run["tokens_per_gpu_hour_alone"]
    assert bar["met"] is None


@LONG
def test_under_the_rules_of_0_10_a_dead_node_makes_everybody_send_again() -> None:
    document = play(replace(SMALL_RUN, members=5, rules="0.10", failure_share=0.1), notify=lambda line: None)

    assert document.errors == []
    assert document.failures > 0
    assert document.failed_sums > 0
    assert document.repeated_upload_share is not None and document.repeated_update_share is not None
    assert 0 < document.repeated_upload_share < document.repeated_update_share < 1
    assert "the bars on tokens and on steps are for runs without --failure-share" in report.lines(document)


def test_even_a_short_run_has_the_stated_share_of_failures() -> None:
    setup = replace(SMALL_RUN, members=25, failure_share=0.02)

    failures = sum(len(draw_failures(setup, round_number)) for round_number in range(2, 10))

    assert failures == 0.02 * 25 * 8


@pytest.mark.parametrize(
    ("parameters", "tflops", "inner_steps"), [(70 * 10**9, 25_600, 96), (MOE_PARAMETERS, 64_000, 420)]
)
def test_the_baseline_keeps_the_plan_of_release_0_10(parameters: int, tflops: float, inner_steps: int) -> None:
    charter = charters.planned_charter(ConsortiumSetup(members=5, parameters=parameters, tflops=tflops, rules="0.10"))

    assert charter.training.inner_steps == inner_steps
    assert charter.training.waits
    assert Run(charter).secure_codes.dtype.itemsize == 2
    assert len(charter.regions) == 5


def test_a_job_alone_pays_for_its_start_and_its_checkpoints() -> None:
    """At 70 B, a checkpoint takes 8.4 s to copy and 420 s to write. The warning comes 750 s before the limit."""
    setup = ConsortiumSetup(members=5, parameters=70 * 10**9)

    async def scenario() -> None:
        site = Site(setup, element_factor=1.0)
        site.is_warming_up = False
        jobs = Jobs(Schedule(setup=setup, step_s=10.0, first_warning_s=100.0), site)
        running = asyncio.create_task(jobs.run())
        await asyncio.sleep(1000)
        assert jobs.times.take() == pytest.approx({"computing": 100, "checkpointing": 428.4})

        await asyncio.sleep(14_400)
        seconds = jobs.times.take()
        assert jobs.requeues == 2
        assert seconds == pytest.approx({"starting": 540, "computing": 13_090, "checkpointing": 3 * 8.4 + 428.4})
        running.cancel()

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["--secure"], "add --members"),
        (["--rules", "0.10"], "add --members"),
        (["--members", "4", "--rough"], "leave it out"),
        (["--members", "4", "--rules", "0.8"], "take --rules 0.10"),
        (["--members", "4", "--rounds", "5", "--days", "1"], "not both"),
        (["--members", "4", "--parameters", "5M"], "1B or more"),
        (["--members", "4", "--link-mbit", "20"], "100 or more"),
        (["--members", "4", "--failure-share", "nan"], "Invalid value for '--failure-share'"),
    ],
)
def test_options_that_do_not_go_together_are_refused(arguments: list[str], advice: str) -> None:
    result = run_bench_home(*arguments)

    assert result.exit_code != 0
    assert advice in f"{result.output} {result.exception}"
