"""Tests the settings that `tapestry found` chooses for PCs on home links, whose rounds last a fixed time.

A round must be long enough for the link (20 Mbit/s unless given) and for several steps. The *codec* compresses updates
to eight or two bits a weight. Peers make as many steps as they can, so the learning rate follows the tokens that they
*claim* to have trained on.
"""

import pytest
from msgspec.structs import replace

from benchmarks.home.charters import founded_charter
from peers.founding import summary
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings, with_secure_sum_ranges
from peers.founding.throughput import step_seconds
from peers.training.learning_rate import share_by_tokens
from swarm.chain.run import Run
from swarm.charter.manifest import MIN_SHARE, SecureSum
from swarm.diloco.token_estimate import RunTokenEstimate
from swarm.storage.tokens import count_tokens
from tests.unit.peers.founding.charters import make_home_run_charter


@pytest.mark.parametrize(
    ("parameters", "options", "round_seconds", "codec"),
    [
        # Updates keep eight bits only if that makes the round no longer.
        pytest.param(1e5, RunOptions(), 1, "int8", id="the shortest round"),
        pytest.param(1e6, RunOptions(), 1.2, "int2", id="small model"),
        pytest.param(1e9, RunOptions(), 300, "int2", id="large model"),
        pytest.param(1e9, RunOptions(link_mbit=10), 600, "int2", id="half the link takes twice as long"),
        pytest.param(1e9, RunOptions(link_mbit=100), 160, "int2", id="on a fast link the steps set the length"),
        pytest.param(1e9, RunOptions(link_mbit=200), 160, "int8", id="a faster link has time for eight bits"),
        pytest.param(1e9, RunOptions(link_mbit=100, inner_steps=30), 290, "int8", id="typed steps"),
        pytest.param(1e9, RunOptions(round_seconds=900), 900, "int8", id="typed length"),
        pytest.param(1e9, RunOptions(codec="int8"), 890, "int8", id="typed codec"),
    ],
)
def test_a_round_has_time_for_links_and_steps(
    parameters: float, options: RunOptions, round_seconds: float, codec: str
) -> None:
    charter = make_home_run_charter(parameters, options)

    assert charter.training.round_seconds == round_seconds
    assert charter.reduce.codec == codec
    # On fast links, `found` chooses fewer steps, so that peers average more often.
    has_fewer_steps = options.link_mbit > 20 and not options.inner_steps
    min_round_steps = 4 if has_fewer_steps else 7
    assert round_seconds > min_round_steps * step_seconds(charter)


@pytest.mark.parametrize(
    ("parameters", "chunk_elements", "chunks_per_round"),
    # Chunks double, up to 2**20 elements, whenever a round would still have at least 64 of them.
    [(14e6, 2**18, 18), (134e6, 2**18, 128), (135e6, 2**19, 65), (1e9, 2**20, 239), (7e9, 2**20, 1669)],
)
def test_large_models_get_larger_chunks(parameters: float, chunk_elements: int, chunks_per_round: int) -> None:
    default_chunk_elements = 2**18

    run = Run(make_home_run_charter(parameters, RunOptions()))

    assert run.grid.chunk_elements == chunk_elements
    assert run.of_round(1).grid.chunks == chunks_per_round
    assert run.chunk_size_ratio == chunk_elements // default_chunk_elements


def list_warnings(parameters: float, round_seconds: float | None = None) -> list[str]:
    options = RunOptions(round_seconds=round_seconds, tokens=20 * 10**9)
    return list(summary.hyperparameter_warnings(make_home_run_charter(parameters, options), options))


def test_a_founder_is_warned_of_rounds_that_are_too_short_for_the_link_and_for_a_step() -> None:
    link_warning, step_warning = list_warnings(1e9, round_seconds=10)

    assert "need rounds of 100 s" in link_warning
    assert "lower --batch-size" in step_warning


def test_a_founder_is_told_the_uplink_that_short_rounds_need_of_the_server() -> None:
    (warning,) = list_warnings(1e9, round_seconds=100)

    assert "uplink of about 78 Mbit/s" in warning


def test_a_founder_is_warned_of_a_model_that_is_too_large_for_the_cards() -> None:
    assert "too much for --gpu-gb 8" in list_warnings(3e9, round_seconds=10)[1]


def test_the_usual_settings_get_no_warning() -> None:
    assert list_warnings(1e9) == []


@pytest.mark.parametrize("parameters", [1e6, 135e6, 1e9])
def test_token_claims_count_in_full_at_tenfold_speed_and_impossible_ones_are_capped(parameters: float) -> None:
    charter = make_home_run_charter(parameters, RunOptions())
    training = charter.training
    round_steps = int(training.round_seconds / step_seconds(charter))
    usual_claim = round_steps * training.batch_size * training.sequence_length
    impossible_claim = 2**40

    assert count_tokens(charter, [usual_claim, usual_claim, 10 * usual_claim]) == (1 + 1 + 10) * usual_claim
    # A claim counts for at most 32 times the median one.
    assert count_tokens(charter, [usual_claim, usual_claim, impossible_claim]) == (1 + 1 + 32) * usual_claim
    # Without others to compare with, it counts for at most the work of about 200 GPUs.
    assert count_tokens(charter, [impossible_claim]) < 250 * usual_claim


@pytest.mark.parametrize(("peers", "round_steps"), [(1, 5000), (8, 100), (50, 3)])
def test_the_decay_ends_with_the_planned_tokens_however_many_steps_a_round_has(peers: int, round_steps: int) -> None:
    step_tokens = 1000
    planned_steps = 2000
    options = RunOptions(tokens=planned_steps * step_tokens, batch_size=1, sequence_length=step_tokens)
    charter = make_home_run_charter(135e6, options)

    # Follow one of several equally fast trainers past the end of the plan. It learns the exact count once a round.
    run_tokens = RunTokenEstimate()
    rate_share_by_swarm_steps: dict[int, float] = {}
    for own_steps in range((planned_steps + 400) // peers):
        swarm_steps = peers * own_steps
        finished_rounds, steps_in_round = divmod(own_steps, round_steps)
        round_number = finished_rounds + 1
        if steps_in_round == 0:
            run_tokens.handed_over = round_steps * step_tokens if finished_rounds else 0
            run_tokens.on_base(round_number, on_record=swarm_steps * step_tokens)
        tokens = run_tokens.estimate(since_update=steps_in_round * step_tokens)
        rate_share_by_swarm_steps[swarm_steps] = share_by_tokens(
            charter.training, charter.lr_decay, round_number, tokens
        )

    # The rate rises during the first 200 steps, and falls during the last 400.
    expected_shares = {0: 1 / 200, 800: 1, 1600: 1, 1800: 0.5, 2000: MIN_SHARE}
    for swarm_steps, expected_share in expected_shares.items():
        assert rate_share_by_swarm_steps[swarm_steps] == pytest.approx(expected_share)
    # Rounds without any update do not advance the schedule.
    share_after_empty_rounds = share_by_tokens(charter.training, charter.lr_decay, round_number=10**6, tokens=0)
    assert share_after_empty_rounds == rate_share_by_swarm_steps[0]


def test_found_says_how_many_auxiliary_peers_the_bytes_need() -> None:
    """Auxiliary peers are servers that do not train, and help to average the updates of the PCs."""
    on_home_links = founded_charter(10**9, link_mbit=20)
    on_fibre = founded_charter(10**9, link_mbit=100)

    assert "1 for 50 PCs, 2 for 200 PCs, 6 for 1,000 PCs" in summary.format_auxiliary_peers(on_home_links)
    for_1000_pcs_on_fibre = summary.auxiliary_peers_json(on_fibre)[-1]
    assert for_1000_pcs_on_fibre["needed"] > 6, "shorter rounds need more"


def test_a_run_from_scratch_has_muon_and_its_summary_says_how_to_change_that() -> None:
    charter = make_home_run_charter(1e9, RunOptions())

    assert summary.hyperparameters_json(charter)["inner_optimizer"] == "muon"
    lines = summary.format_hyperparameters(charter, RunOptions())
    assert any("Muon" in line and "--inner-optimizer" in line for line in lines)


def test_the_founder_may_choose_the_inner_optimizer_for_new_and_pretrained_models() -> None:
    draft = make_home_run_charter(1e9, RunOptions())
    pretrained_draft = replace(draft, model=replace(draft.model, checkpoint_digest="0" * 64))

    new = make_home_run_charter(1e9, RunOptions(inner_optimizer="adamw"))
    pretrained = with_home_link_settings(pretrained_draft, RunOptions(inner_optimizer="muon"))

    assert summary.hyperparameters_json(new)["inner_optimizer"] == "adamw"
    assert pretrained.training.recipe.optimizer == "muon"


INNER_LR = 3e-5


def plan_secure_sum(round_seconds: float, inner_steps: int = 10, fragments: int = 1) -> SecureSum:
    """Return the rule of a secure sum, which adds integers and so must know the size of updates in advance.

    Its `initial_rms` is the expected size of the first update, and `floor_rms` the smallest that it ever expects.
    With `round_seconds=0`, a round ends after `inner_steps` instead of a fixed time.
    """
    charter = make_home_run_charter(135e6, RunOptions(batch_size=8, sequence_length=1024))
    training = replace(
        charter.training, inner_lr=INNER_LR, inner_steps=inner_steps, round_seconds=round_seconds, fragments=fragments
    )
    charter = replace(charter, training=training, aggregation=SecureSum())
    rule = with_secure_sum_ranges(charter, RunOptions()).aggregation
    assert isinstance(rule, SecureSum)
    return rule


def test_secure_sum_range_of_timed_rounds_ignores_the_inner_steps() -> None:
    assert plan_secure_sum(round_seconds=600, inner_steps=10) == plan_secure_sum(round_seconds=600, inner_steps=500)


def test_secure_sum_range_covers_the_rounds_of_all_fragments() -> None:
    four_short_rounds = plan_secure_sum(round_seconds=60, fragments=4)
    one_long_round = plan_secure_sum(round_seconds=4 * 60)

    assert four_short_rounds.initial_rms == pytest.approx(one_long_round.initial_rms, rel=0.05)
    assert four_short_rounds.floor_rms == pytest.approx(one_long_round.floor_rms, rel=0.05)


def test_secure_sum_range_grows_with_the_round_up_to_the_default_and_its_floor_does_not() -> None:
    ten_steps = plan_secure_sum(round_seconds=0)
    one_minute = plan_secure_sum(round_seconds=60)
    ten_minutes = plan_secure_sum(round_seconds=600)
    one_day = plan_secure_sum(round_seconds=86_400)

    assert ten_steps.initial_rms < one_minute.initial_rms < ten_minutes.initial_rms < one_day.initial_rms
    assert one_day.initial_rms == SecureSum().initial_rms
    # A slow machine makes one step in any round. That moves weights by half the rate, and the floor is an eighth of it.
    assert ten_minutes.floor_rms == one_day.floor_rms == INNER_LR / 2 / 8
