"""Tests how `tapestry charter new` paces a run, and how it explains its choice.

If a round's transfers take at most 3 % of the time of the inner steps, trainers wait for the round. Otherwise updates
are compressed to two bits (the codec `int2`). If that is still too slow, rounds *overlap* with training, and the model
travels in *fragments*. The outer optimizer's settings depend on this choice.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.pacing import (
    ADAPTER_OUTER,
    LONG_RUN_OUTER,
    OVERLAPPED_OUTER,
    PRETRAINED_OUTER,
    SHORT_RUN_OUTER,
    explain_pacing,
    with_pacing,
)
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.model import Adapter
from swarm.charter.rules import check_charter
from tests.unit.charter import samples

# At 100 Mbit/s, trainers wait for a small model, for a medium one only if it is compressed, and not for a large one.
SMALL = 1_000_000
MEDIUM = 100_000_000
LARGE = 1_000_000_000
HUGE = 7_000_000_000


def make_options(link_mbit: float = 100, **typed_options: Any) -> RunOptions:
    return RunOptions(link_mbit=link_mbit, **typed_options)


def make_draft(parameters: int, **reduce_settings: Any) -> Charter:
    """Return a charter that has not been paced yet."""
    charter = samples.charter()
    reduce = replace(charter.reduce, chunk_elements=262_144)
    return replace(
        charter,
        model=replace(charter.model, parameters=parameters),
        training=replace(charter.training, inner_steps=50),
        reduce=replace(reduce, **reduce_settings),
    )


def test_trainers_wait_for_a_short_round() -> None:
    charter = with_pacing(make_draft(SMALL), make_options())

    assert charter.training.waits
    assert charter.training.fragments == 1
    explanation = explain_pacing(charter, make_options())
    assert "at 100 Mbit/s a round takes about 0.2 s, beside 200 s of inner steps: trainers wait" in explanation


@pytest.mark.parametrize(
    ("parameters", "options", "fragments", "explanation"),
    [
        (LARGE, make_options(), 4, "trainers continue meanwhile, and the model travels in 4 parts"),
        # `phase_seconds` is the time that the inner steps take.
        (HUGE, make_options(link_mbit=1000, phase_seconds=700), 4, "a round takes about 38 s"),
        (HUGE, make_options(), 4, "take more --inner-steps"),
        # This model has too few chunks for four fragments.
        (10_000_000, make_options(phase_seconds=1), 2, "in 2 parts"),
        (SMALL, make_options(wait=False, fragments=1), 1, "trainers continue meanwhile"),
    ],
)
def test_trainers_continue_during_a_long_round_or_if_the_founder_says_so(
    parameters: int, options: RunOptions, fragments: int, explanation: str
) -> None:
    charter = with_pacing(make_draft(parameters), options)

    assert not charter.training.waits
    assert charter.training.fragments == fragments
    assert explanation in explain_pacing(charter, options)


@pytest.mark.parametrize(
    ("parameters", "codec", "result_codec"), [(SMALL, "int8", ""), (MEDIUM, "int2", "int3"), (LARGE, "int2", "int3")]
)
def test_two_bit_codec_is_chosen_only_for_slow_rounds(parameters: int, codec: str, result_codec: str) -> None:
    reduce = with_pacing(make_draft(parameters), make_options()).reduce

    assert reduce.codec == codec
    assert reduce.result_codec == result_codec


def test_a_chosen_codec_for_results_is_kept_when_updates_get_two_bits() -> None:
    usual = with_pacing(make_draft(MEDIUM), make_options()).reduce
    draft = replace(make_draft(MEDIUM), reduce=replace(usual, codec="int8", result_codec="int8"))

    charter = with_pacing(draft, make_options())

    assert charter.reduce == replace(usual, result_codec="int8")


def test_a_typed_codec_is_kept() -> None:
    assert with_pacing(make_draft(LARGE), make_options(codec="int8")).reduce.codec == "int8"


def test_results_take_the_codec_of_updates_if_chunks_hold_no_whole_blocks_of_their_own() -> None:
    draft = make_draft(MEDIUM, chunk_elements=3001 * 128)

    charter = with_pacing(draft, make_options())

    check_charter(charter)
    assert charter.reduce.codec == "int2"
    assert charter.reduce.result_codec == "int2"


def test_round_time_counts_the_update_and_the_results_each_at_its_own_size() -> None:
    """Two vectors as large as the results would take 6.3 s, which is too long to wait for."""
    charter = with_pacing(make_draft(MEDIUM), make_options())

    assert charter.training.waits
    assert "about 5.5 s" in explain_pacing(charter, make_options())


def test_only_the_adapter_of_three_members_or_more_takes_a_longer_outer_step() -> None:
    draft = make_draft(SMALL)
    pretrained = replace(draft, model=replace(draft.model, checkpoint_digest="ab" * 32))
    adapter_of_three = replace(pretrained, model=replace(pretrained.model, adapter=Adapter(rank=8)))
    adapter_of_two = replace(adapter_of_three, members=adapter_of_three.members[:2])

    assert with_pacing(pretrained, make_options()).outer == PRETRAINED_OUTER
    assert with_pacing(adapter_of_three, make_options()).outer == ADAPTER_OUTER
    assert with_pacing(adapter_of_two, make_options()).outer == PRETRAINED_OUTER
    assert with_pacing(adapter_of_three, make_options(outer_lr=0.7)).outer == draft.outer


@pytest.mark.parametrize(("rounds", "outer"), [(50, SHORT_RUN_OUTER), (5000, LONG_RUN_OUTER), (None, LONG_RUN_OUTER)])
def test_outer_step_of_waiting_trainers_depends_on_the_length_of_the_run(rounds: int | None, outer: object) -> None:
    assert with_pacing(make_draft(SMALL), make_options(rounds=rounds)).outer == outer


def test_overlapped_rounds_get_their_own_outer_step() -> None:
    charter = with_pacing(make_draft(LARGE), make_options())

    assert charter.outer == OVERLAPPED_OUTER
    assert charter.needs, "the charter names the oldest release that can run it"


def test_the_drafts_outer_step_is_kept_if_the_founder_typed_one() -> None:
    options = make_options(outer_lr=0.7)

    assert with_pacing(make_draft(SMALL), options) == make_draft(SMALL)
    assert with_pacing(make_draft(LARGE), options).outer == make_draft(LARGE).outer


def test_trainers_wait_for_a_secure_sum_that_older_releases_can_join() -> None:
    draft = replace(make_draft(LARGE), aggregation=SecureSum())

    charter = with_pacing(draft, make_options())

    assert charter.training == draft.training
    assert explain_pacing(charter, make_options()).endswith("trainers wait for it; --no-wait lets them continue")


@pytest.mark.parametrize(("group_size", "wait"), [(16, None), (0, False)], ids=["in groups", "--no-wait"])
def test_trainers_can_continue_during_a_secure_sum(group_size: int, wait: bool | None) -> None:
    draft = replace(make_draft(LARGE), aggregation=SecureSum(group_size=group_size))

    charter = with_pacing(draft, make_options(wait=wait))

    assert not charter.training.waits
    assert charter.reduce.codec == "int8"
    assert charter.needs == "0.11"
