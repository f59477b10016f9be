"""The length of a round and the codec that `found` chooses, and the schedule in such rounds."""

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
    ("parameters", "options", "seconds", "codec"),
    [
        (1e5, RunOptions(), 1, "int8"),
        (1e6, RunOptions(), 1.2, "int2"),
        (1e9, RunOptions(), 300, "int2"),
        (1e9, RunOptions(link_mbit=10), 600, "int2"),
        (1e9, RunOptions(link_mbit=100), 160, "int2"),
        (1e9, RunOptions(link_mbit=200), 160, "int8"),
        (1e9, RunOptions(link_mbit=100, inner_steps=30), 290, "int8"),
        (1e9, RunOptions(round_seconds=900), 900, "int8"),
        (1e9, RunOptions(codec="int8"), 890, "int8"),
    ],
)
def test_a_round_has_time_for_links_and_steps(
    parameters: float, options: RunOptions, seconds: float, codec: str
) -> None:
    charter = make_home_run_charter(parameters, options)
    assert (charter.training.round_seconds, charter.reduce.codec) == (seconds, codec)
    is_shortened = options.link_mbit > 20 and not options.inner_steps
    assert seconds > (4 if is_shortened else 7) * step_seconds(charter)


@pytest.mark.parametrize(
    ("parameters", "elements", "chunks_a_round"),
    [(14e6, 2**18, 18), (134e6, 2**18, 128), (135e6, 2**19, 65), (1e9, 2**20, 239), (7e9, 2**20, 1669)],
)
def test_large_models_get_larger_chunks(parameters: float, elements: int, chunks_a_round: int) -> None:
    run = Run(make_home_run_charter(parameters, RunOptions()))
    assert (run.grid.chunk_elements, run.of_round(1).grid.chunks) == (elements, chunks_a_round)
    assert run.chunk_size_ratio == elements // 2**18


def test_a_founder_is_warned_of_small_cards_and_short_rounds() -> None:
    options = RunOptions(round_seconds=10, tokens=20 * 10**9)
    link, step = summary.hyperparameter_warnings(make_home_run_charter(1e9, options), options)
    assert "too much for --gpu-gb 8" in summary.hyperparameter_warnings(make_home_run_charter(3e9, options), options)[1]
    assert "need rounds of 300 s" in link
    assert "lower --batch-size" in step
    options = RunOptions(tokens=20 * 10**9)
    assert not summary.hyperparameter_warnings(make_home_run_charter(1e9, options), options)


@pytest.mark.parametrize("parameters", [1e6, 135e6, 1e9])
def test_token_claims_count_in_full_at_tenfold_speed_and_impossible_ones_are_capped(parameters: float) -> None:
    charter = make_home_run_charter(parameters, RunOptions())
    training = charter.training
    slow = int(training.round_seconds / step_seconds(charter)) * training.batch_size * training.sequence_length
    assert count_tokens(charter, [slow, slow, 10 * slow]) == 12 * slow
    assert count_tokens(charter, [slow, slow, 2**40]) == 34 * slow
    assert count_tokens(charter, [2**40]) < 250 * slow


@pytest.mark.parametrize(("peers", "round_steps"), [(1, 5000), (8, 100), (50, 3)])
def test_the_decay_ends_with_the_planned_tokens_however_many_steps_a_round_has(peers: int, round_steps: int) -> None:
    charter = make_home_run_charter(135e6, RunOptions(tokens=2_000_000, batch_size=1, sequence_length=1000))
    count = RunTokenEstimate()
    shares = dict[int, float]()
    for step in range(2400 // peers):
        rounds, made = divmod(step, round_steps)
        if not made:
            count.handed_over = 1000 * round_steps if rounds else 0
            count.on_base(rounds + 1, 1000 * peers * step)
        shares[peers * step] = share_by_tokens(
            charter.training, charter.lr_decay, rounds + 1, count.estimate(1000 * made)
        )
    assert [shares[steps] for steps in (0, 800, 1600, 1800, 2000)] == pytest.approx([1 / 200, 1, 1, 0.5, MIN_SHARE])
    assert share_by_tokens(charter.training, charter.lr_decay, 10**6, 0) == shares[0], "records without updates"


def test_found_says_how_many_auxiliary_peers_the_bytes_need() -> None:
    public = founded_charter(10**9, 20)
    on_fibre = founded_charter(10**9, 100)
    assert "1 for 50 PCs, 2 for 200 PCs, 6 for 1,000 PCs" in summary.format_auxiliary_peers(public)
    assert summary.auxiliary_peers_json(on_fibre)[-1]["needed"] > 6, "shorter rounds need more"


def test_a_run_from_scratch_has_muon_unless_the_founder_chooses() -> None:
    usual = make_home_run_charter(1e9, RunOptions())
    other = make_home_run_charter(1e9, RunOptions(inner_optimizer="adamw"))
    assert [summary.hyperparameters_json(each)["inner_optimizer"] for each in (usual, other)] == ["muon", "adamw"]
    assert any(
        "Muon" in line and "--inner-optimizer" in line for line in summary.format_hyperparameters(usual, RunOptions())
    )
    adopted = replace(usual, model=replace(usual.model, checkpoint_digest="0" * 64))
    assert with_home_link_settings(adopted, RunOptions(inner_optimizer="muon")).training.recipe.optimizer == "muon"


def test_secure_sum_range_scales_with_the_steps_in_a_timed_round() -> None:
    def ranges(round_seconds: float, inner_steps: int, fragments: int = 1) -> tuple[float, float]:
        made = make_home_run_charter(135e6, RunOptions(batch_size=8, sequence_length=1024))
        training = replace(made.training, inner_lr=3e-5, inner_steps=inner_steps, round_seconds=round_seconds)
        training = replace(training, fragments=fragments)
        rule = with_secure_sum_ranges(replace(made, training=training, aggregation=SecureSum())).aggregation
        assert isinstance(rule, SecureSum)
        return rule.initial_rms, rule.floor_rms

    assert ranges(600, 10) == ranges(600, 500)
    assert ranges(60, 10, fragments=4) == pytest.approx(ranges(240, 10), rel=0.05)
    assert ranges(0, 10)[0] < ranges(60, 10)[0] < ranges(600, 10)[0] < ranges(86_400, 10)[0] == SecureSum().initial_rms
    assert ranges(600, 10)[1] == ranges(86_400, 10)[1] == 3e-5 / 16, "a slow machine makes one step in any round"
