"""Tests what `tapestry found --member` chooses for single machines: groups, waiting, and quality votes."""

import dataclasses
import math
from typing import Any

import pytest
from msgspec.structs import replace

from peers.founding import summary
from peers.founding.charter import draft_charter
from peers.founding.members import preset_for_members, with_members
from peers.founding.options import RunOptions
from peers.founding.pacing import MAX_WAIT_SHARE, SHORT_RUN_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER, HOME_LINKS
from peers.founding.quality_votes import MAX_IDLE_SHARE, describe_quality_votes, scoring_share
from peers.founding.throughput import planned_step_seconds, waiting_share
from swarm.charter.manifest import Charter, NoFloor, QualityVotes
from swarm.charter.rules import check_charter

PARAMETERS = 10**9


def plan_run(members: int = 4, **typed_options: Any) -> tuple[Charter, RunOptions]:
    """Return the charter and the options of members in one country, by default with secure sums and gaming PCs."""
    options = RunOptions(name="r", config_json="{}", peers=members, aggregation="secure_sum")
    options = dataclasses.replace(options, **typed_options)
    options = with_members(options, {f"m{number}": "DE" for number in range(members)}, [])

    draft = draft_charter(options)
    draft = replace(draft, model=replace(draft.model, parameters=PARAMETERS, tokenizer_digest="0" * 64))
    charter = preset_for_members(HOME_LINKS).complete(draft, options)
    check_charter(charter)
    return charter, options


@pytest.mark.parametrize("members", [3, 16, 30, 64, 256])
def test_the_range_covers_a_single_update_although_the_mean_is_shorter(members: int) -> None:
    secure_sum = plan_run(members)[0].aggregation

    assert secure_sum.group_size == 16
    assert secure_sum.kappa == pytest.approx(max(8, 2 * math.sqrt(members)), abs=1)


def test_a_higher_kappa_does_not_widen_the_first_range() -> None:
    few, many = (plan_run(members, warmup_steps=0)[0].aggregation for members in (4, 64))

    assert many.kappa * many.initial_rms == pytest.approx(few.kappa * few.initial_rms, rel=0.05)


@pytest.mark.parametrize(("link_mbit", "waits"), [(20, False), (400, False), (1000, True)])
def test_trainers_wait_only_if_that_is_cheap(link_mbit: int, waits: bool) -> None:
    charter, options = plan_run(link_mbit=link_mbit)

    assert charter.training.waits == waits
    assert waiting_share(charter, options) < MAX_WAIT_SHARE


@pytest.mark.parametrize(("link_mbit", "wait"), [(20, True), (1000, False)])
def test_the_founder_can_overrule_that(link_mbit: int, wait: bool) -> None:
    charter, _ = plan_run(link_mbit=link_mbit, wait=wait)

    assert charter.training.waits == wait


def test_fast_machines_get_enough_steps_to_outlast_a_round() -> None:
    of_gaming_pcs, _ = plan_run()
    charter, options = plan_run(tflops=200)

    assert charter.training.inner_steps > of_gaming_pcs.training.inner_steps
    assert waiting_share(charter, options) == 0


def test_typed_steps_are_kept_and_the_summary_states_the_wait() -> None:
    charter, options = plan_run(tflops=200, inner_steps=8)

    assert charter.training.inner_steps == 8
    assert any("trainers wait 9" in line for line in summary.format_plan(charter, options))


def test_a_short_timed_round_plans_only_the_steps_that_fit() -> None:
    charter, options = plan_run(round_seconds=100.0)

    assert charter.training.round_steps == int(100 / planned_step_seconds(charter, options))


def test_the_outer_step_of_a_short_run_suits_its_overlap() -> None:
    assert plan_run(rounds=100)[0].outer == FROM_SCRATCH_OUTER
    assert plan_run(rounds=100, wait=True)[0].outer == SHORT_RUN_OUTER


@pytest.mark.parametrize("aggregation", ["mean", "secure_sum"])
def test_members_vote_where_that_is_cheap_and_silence_accepts(aggregation: str) -> None:
    charter, options = plan_run(aggregation=aggregation)

    assert charter.quality == QualityVotes(silence="accept")
    assert scoring_share(charter, options) + waiting_share(charter, options) < MAX_IDLE_SHARE
    assert 'uses = ["evaluation"]' in describe_quality_votes(charter, options)


@pytest.mark.parametrize(
    ("typed_options", "reason"),
    [
        pytest.param({"votes": False}, "--no-votes", id="declined"),
        pytest.param({"wait": True}, "scoring and waiting", id="long waits"),
        pytest.param({"batch_size": 1, "inner_steps": 4, "link_mbit": 1e5}, "scoring and waiting", id="short rounds"),
        pytest.param({"epsilon": 8.0}, "privacy budget", id="differential privacy"),
    ],
)
def test_votes_are_off_with_a_reason(typed_options: dict[str, Any], reason: str) -> None:
    charter, options = plan_run(**typed_options)

    assert charter.quality == NoFloor()
    assert reason in describe_quality_votes(charter, options)
