"""Tests the rounds that `tapestry found` plans for clusters and very large models, without creating any weights.

A large model is divided into *fragments*, and each round averages one of them, in *chunks* that different peers own.
A *pass* is one round for every fragment. It must leave time for the network link, and for the node's own arithmetic.
"""

import dataclasses
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from peers.founding import clusters, own_model, summary
from peers.founding.charter import draft_charter
from peers.founding.members import preset_for_members, with_members
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.founding.quality_votes import describe_quality_votes
from peers.founding.throughput import active_parameters, node_seconds
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Region
from swarm.charter.rules import MAX_CHUNKS, MAX_PARAMETERS, check_charter
from swarm.errors import CharterError
from swarm.net import wire
from swarm.round.timing.deadlines import Phase, scaled_deadlines
from swarm.vector.digest import LEAF_BYTES
from tests.unit.peers.founding.charters import RUN_DAYS, make_home_run_charter

# The parameters of a dense model, and of a mixture of experts (MoE) that uses 22 billion of them for each token.
DENSE_70B = 70_553_706_496
MOE_235B = 235_093_634_560
MOE_CONFIG = {
    "hidden_size": 4096,
    "moe_intermediate_size": 1536,
    "num_hidden_layers": 94,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "intermediate_size": 12_288,
}
CLUSTER_TFLOPS = {DENSE_70B: 64 * 400, MOE_235B: 256 * 250}
"""The speed of a cluster that suits each model: its GPUs times the TFLOP/s of one."""


def plan_run(parameters: int, **typed_options: Any) -> tuple[Charter, RunOptions]:
    """Return the charter and the options of a run of three members in one region, by default on 1 Gbit/s links."""
    config = MOE_CONFIG if parameters == MOE_235B else {}
    options = RunOptions(
        name="r", config_json=json.dumps(config), peers=3, tflops=CLUSTER_TFLOPS.get(parameters), link_mbit=1000
    )
    options = dataclasses.replace(options, **typed_options)
    options = with_members(options, {"a": "DE", "b": "DE", "c": "DE"}, [Region(name="de", jurisdictions=("DE",))])

    draft = draft_charter(options)
    draft = replace(draft, model=replace(draft.model, parameters=parameters))
    charter = preset_for_members(HOME_LINKS).complete(draft, options)
    check_charter(charter)
    return charter, options


@pytest.mark.parametrize("link_mbit", [100, 1000, 10_000])
@pytest.mark.parametrize(
    ("parameters", "fragments", "step_tokens"),
    # A fragment has at most 2.25 billion parameters.
    [pytest.param(DENSE_70B, 32, 2**20, id="dense"), pytest.param(MOE_235B, 105, 2**22, id="experts")],
)
def test_link_and_node_fit_into_the_rounds_and_their_deadlines(
    parameters: int, fragments: int, step_tokens: int, link_mbit: int
) -> None:
    charter, options = plan_run(parameters, link_mbit=link_mbit)

    training = charter.training
    assert training.fragments == fragments
    assert training.fragment_layout == "contiguous"
    assert training.batch_size * training.sequence_length == step_tokens
    assert training.inner_steps > 90

    # A round holds as many steps as fit, and lasts longer than the link and the node need for one fragment.
    prediction = clusters.predict_pass(charter, options)
    fragment_s = max(prediction["link_s"], prediction["node_s"]) / fragments
    assert training.round_steps == int(training.round_seconds / prediction["step_s"])
    assert fragment_s < training.round_seconds
    assert not clusters.round_warnings(charter, options)

    # The deadlines are generous, but not endless.
    run = Run(charter).of_round(1)
    assert 2 * fragment_s < scaled_deadlines(run, Phase.REDUCE).ceiling_s < 10 * training.round_seconds
    one_gigabyte_per_s = 1e9
    assert run.state_pass_s > run.state_bytes / one_gigabyte_per_s
    assert charter.deadlines.fastest_bps == max(1000, link_mbit) * 10**6


@pytest.mark.parametrize(
    ("tflops", "link_mbit", "codec", "verdict"),
    [
        pytest.param(3200, 1000, "int8", "keep up", id="small cluster"),
        pytest.param(25_600, 100, "int2", "the link limits", id="large cluster on a slow link"),
        pytest.param(1e6, 1e5, "int8", "the node limits", id="huge cluster on a very fast link"),
    ],
)
def test_summary_names_the_bottleneck(tflops: float, link_mbit: float, codec: str, verdict: str) -> None:
    charter, options = plan_run(30 * 10**9, tflops=tflops, link_mbit=link_mbit)

    _, lines = summary.report(charter, options)

    text = "\n".join(lines)
    assert verdict in text
    assert "PC" not in text
    assert charter.reduce.codec == codec
    # A pass has about 100 steps, unless a bottleneck makes it longer.
    has_usual_steps = 90 <= charter.training.inner_steps <= 110
    assert has_usual_steps == (verdict == "keep up")


@pytest.mark.parametrize(("parameters", "chunk_elements"), [(10**7, 2**18), (128 * 10**6, 2**20), (MOE_235B, 2**22)])
def test_clusters_get_the_largest_chunks_of_which_each_can_own_a_few(parameters: int, chunk_elements: int) -> None:
    charter, _ = plan_run(parameters, tflops=3200)

    assert charter.reduce.chunk_elements == chunk_elements


def test_many_clusters_get_small_chunks() -> None:
    assert clusters.chunk_elements(32 * 10**6, peers=64) == 2**18


def test_only_the_chosen_experts_count_for_a_step() -> None:
    charter, _ = plan_run(MOE_235B)

    assert active_parameters(charter.model) == pytest.approx(22e9, rel=0.01)


@pytest.mark.parametrize(
    "mistake",
    [{"num_experts": 10**6}, {"num_experts_per_tok": "8"}, {"num_experts_per_tok": 200}],
    ids=["experts larger than the model", "not a number", "more chosen than there are"],
)
def test_all_parameters_count_if_the_config_of_the_experts_is_implausible(mistake: dict[str, object]) -> None:
    charter, _ = plan_run(MOE_235B)
    model = replace(charter.model, config_json=json.dumps(MOE_CONFIG | mistake))

    assert active_parameters(model) == MOE_235B


def test_a_typed_round_length_is_kept_with_a_warning_if_it_is_too_short() -> None:
    charter, options = plan_run(DENSE_70B, round_seconds=1.0)

    assert charter.training.round_seconds == 1
    assert "raise --round-seconds" in clusters.round_warnings(charter, options)[0]


def test_typed_inner_steps_are_kept_with_a_warning_if_they_are_too_few() -> None:
    charter, options = plan_run(DENSE_70B, inner_steps=2, link_mbit=100)

    assert charter.training.inner_steps == 2
    assert "raise --inner-steps" in clusters.round_warnings(charter, options)[0]


@pytest.mark.parametrize(("parameters", "fragments"), [(10**6, 1), (10**7, 2), (10**8, 4), (10**9, 4), (MOE_235B, 105)])
def test_a_large_model_has_fragments_under_secure_sums_too(parameters: int, fragments: int) -> None:
    typed_rounds = 50

    charter, _ = plan_run(parameters, aggregation="secure_sum", rounds=typed_rounds)

    assert charter.training.fragments == fragments
    assert charter.training.round_steps * fragments == charter.training.inner_steps
    # Each round that the founder asked for becomes a whole pass.
    last_round_of_decay = charter.lr_decay.from_round + charter.lr_decay.rounds - 1
    assert last_round_of_decay == typed_rounds * fragments


@pytest.mark.parametrize("link_mbit", [100, 1000, 10_000])
@pytest.mark.parametrize("parameters", [DENSE_70B, MOE_235B])
def test_secure_clusters_wait_neither_for_rounds_nor_for_each_other(parameters: int, link_mbit: int) -> None:
    charter, options = plan_run(parameters, aggregation="secure_sum", link_mbit=link_mbit)

    training = charter.training
    assert charter.masks_in_groups
    assert training.due == "seconds"
    assert not training.waits
    assert summary.plan_json(charter, options)["waiting_share"] == 0
    assert not clusters.round_warnings(charter, options)
    assert "scoring and waiting would take" in describe_quality_votes(charter, options)


def test_the_first_range_of_timed_rounds_suits_the_steps_of_a_cluster() -> None:
    timed, _ = plan_run(DENSE_70B, aggregation="secure_sum")
    counted_in_steps, _ = plan_run(DENSE_70B, aggregation="secure_sum", wait=True)

    assert timed.aggregation.initial_rms == pytest.approx(counted_in_steps.aggregation.initial_rms, rel=0.1)


def test_the_link_carries_the_update_the_means_and_the_voters_samples() -> None:
    charter, options = plan_run(DENSE_70B, aggregation="secure_sum")

    sent_bytes = DENSE_70B * (1 + (1 + 2 / 128) + 0.2)
    assert clusters.predict_pass(charter, options)["link_s"] == pytest.approx(8 * sent_bytes / 1e9)


def test_the_wait_for_secure_sums_is_in_the_plan() -> None:
    charter, options = plan_run(DENSE_70B, aggregation="secure_sum", link_mbit=1e5, wait=True)

    prediction = clusters.predict_pass(charter, options)

    training_s = charter.training.inner_steps * prediction["step_s"]
    assert prediction["pass_s"] == pytest.approx(training_s + node_seconds(charter, options))
    assert summary.plan_json(charter, options)["decayed_day"] == pytest.approx(RUN_DAYS)


def test_only_members_and_clusters_get_contiguous_fragments() -> None:
    of_members, _ = plan_run(10**9)
    of_clusters = make_home_run_charter(1e9, RunOptions(tflops=3200))
    of_single_gpus = make_home_run_charter(1e9, RunOptions(tflops=400))

    assert of_members.training.fragment_layout == "contiguous"
    assert of_clusters.training.fragment_layout == "contiguous"
    assert of_single_gpus.training.fragment_layout == "strided"


def test_the_hashes_of_the_largest_state_fit_into_one_message() -> None:
    vectors = 3  # These are the weights and at most two vectors of the outer optimizer.
    chunk_hashes = (bytes(LEAF_BYTES),) * (vectors * MAX_CHUNKS)

    assert len(wire.encode(wire.StateIs(chunk_hashes))) < wire.MAX_CONTROL_BYTES


@pytest.mark.parametrize(
    ("table", "change", "message"),
    [
        ("model", {"parameters": 2 * 10**12 + 1}, "model.parameters"),
        ("reduce", {"chunk_elements": 2**20}, "too many chunks"),
        ("training", {"fragments": 4}, "raise training.fragments to 30"),
    ],
)
def test_a_run_of_two_trillion_parameters_is_valid_only_within_its_limits(
    table: str, change: dict[str, int], message: str
) -> None:
    valid_charter, _ = plan_run(MAX_PARAMETERS, tflops=1e6, aggregation="secure_sum")
    changed_table = replace(getattr(valid_charter, table), **change)

    with pytest.raises(CharterError, match=message):
        check_charter(replace(valid_charter, **{table: changed_table}))


@pytest.mark.parametrize(("parameters", "fragments"), [(1e6, 1), (1e8, 4)])
def test_large_custom_model_has_fragments(
    parameters: float, fragments: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This stands in for a file of weights, and leaves the draft's description of the model as it is.
    state_dict = SimpleNamespace(named_in=lambda model: model)
    monkeypatch.setattr("peers.models.state_dict.read_state_dict", lambda _: state_dict)
    draft = make_home_run_charter(parameters, RunOptions())

    charter = own_model.PRESET.complete(draft, RunOptions(adopt=tmp_path / "net.safetensors"))

    assert charter.training.fragments == fragments
