"""`charter new` chooses between waiting for rounds and training beside them, and explains its choice."""

from functools import partial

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
from tests.unit.charter.samples import charter

fast = partial(RunOptions, link_mbit=100)
FAST = fast()


def of_size(parameters: int) -> Charter:
    made = charter()
    training = replace(made.training, inner_steps=50)
    reduce = replace(made.reduce, chunk_elements=262_144)
    return replace(made, model=replace(made.model, parameters=parameters), training=training, reduce=reduce)


@pytest.mark.parametrize(
    ("parameters", "options", "waits", "fragments", "why"),
    [
        (
            1_000_000,
            FAST,
            True,
            1,
            "at 100 Mbit/s a round takes about 0.2 s, beside 200 s of inner steps: trainers wait",
        ),
        (1_000_000_000, FAST, False, 4, "trainers continue meanwhile, and the model travels in 4 parts"),
        (7_000_000_000, RunOptions(link_mbit=1000, phase_seconds=700), False, 4, "a round takes about 38 s"),
        (7_000_000_000, FAST, False, 4, "take more --inner-steps"),
        (10_000_000, fast(phase_seconds=1), False, 2, "in 2 parts"),
        (1_000_000, fast(wait=False, fragments=1), False, 1, "trainers continue meanwhile"),
    ],
)
def test_pacing_depends_on_the_cost_of_a_round(
    parameters: int, options: RunOptions, waits: bool, fragments: int, why: str
) -> None:
    made = with_pacing(of_size(parameters), options)
    said = explain_pacing(made, options)
    assert (made.training.waits, made.training.fragments) == (waits, fragments)
    assert why in said


def test_two_bit_codec_is_chosen_only_for_slow_rounds() -> None:
    rules = [with_pacing(of_size(size), FAST).reduce for size in (1_000_000, 100_000_000, 1_000_000_000)]
    assert [(rule.codec, rule.result_codec) for rule in rules] == [("int8", ""), ("int2", "int3"), ("int2", "int3")]
    rounds = replace(rules[1], result_codec="int8")
    assert with_pacing(replace(of_size(100_000_000), reduce=replace(rounds, codec="int8")), FAST).reduce == rounds
    assert with_pacing(of_size(1_000_000_000), fast(codec="int8")).reduce.codec == "int8"


def test_only_the_adapter_of_three_members_or_more_takes_a_longer_outer_step() -> None:
    made = of_size(1_000_000)
    adopted = replace(made, model=replace(made.model, checkpoint_digest="ab" * 32))
    adapted = replace(adopted, model=replace(adopted.model, adapter=Adapter(rank=8)))
    of_two = replace(adapted, members=adapted.members[:2])
    assert [with_pacing(each, FAST).outer for each in (adopted, adapted, of_two)] == [
        PRETRAINED_OUTER,
        ADAPTER_OUTER,
        PRETRAINED_OUTER,
    ]
    assert with_pacing(adapted, fast(outer_lr=0.7)).outer == made.outer


def test_results_have_whole_blocks_in_chunks_of_any_size() -> None:
    odd = of_size(100_000_000)
    made = with_pacing(replace(odd, reduce=replace(odd.reduce, chunk_elements=3001 * 128)), FAST)
    check_charter(made)
    assert (made.reduce.codec, made.reduce.result_codec) == ("int2", "int2")


def test_round_time_covers_the_update_and_the_results() -> None:
    """Two vectors as large as the results would take 6.3 s, which is too long to wait for."""
    made = with_pacing(of_size(100_000_000), FAST)
    why = explain_pacing(made, FAST)
    assert made.training.waits
    assert "about 5.5 s" in why


def test_outer_step_changes_only_for_overlapped_rounds_and_never_if_given() -> None:
    large = of_size(1_000_000_000)
    small = of_size(1_000_000)
    assert with_pacing(small, fast(outer_lr=0.7)) == small
    assert [with_pacing(small, fast(rounds=rounds)).outer for rounds in (50, 5000, None)] == [
        SHORT_RUN_OUTER,
        LONG_RUN_OUTER,
        LONG_RUN_OUTER,
    ]
    made = with_pacing(large, FAST)
    assert made.outer == OVERLAPPED_OUTER
    assert made.needs
    assert with_pacing(large, fast(outer_lr=0.7)).outer == large.outer
    secure = with_pacing(replace(large, aggregation=SecureSum()), FAST)
    why = explain_pacing(secure, FAST)
    assert secure.training == large.training
    assert why.endswith("trainers wait for it, as gradients and secure sums need")
