"""The rounds that `found` plans for clusters and for large models, without any weights."""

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
from peers.founding.throughput import active_parameters, node_seconds
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Region
from swarm.charter.rules import MAX_CHUNKS, MAX_PARAMETERS, check_charter
from swarm.errors import CharterError
from swarm.net import wire
from swarm.round.deadlines import Phase, scaled_deadlines
from swarm.vector.digest import LEAF_BYTES
from tests.unit.peers.founding.charters import make_home_run_charter

DENSE = 70_553_706_496
MOE = 235_093_634_560
QWEN = {"hidden_size": 4096, "moe_intermediate_size": 1536, "num_hidden_layers": 94}
QWEN |= {"num_experts": 128, "num_experts_per_tok": 8, "intermediate_size": 12_288}
TFLOPS = {DENSE: 64 * 400, MOE: 256 * 250}


def planned(parameters: int, **typed: Any) -> tuple[Charter, RunOptions]:
    """Three members of one region."""
    config_json = json.dumps(QWEN if parameters == MOE else {})
    options = RunOptions(name="r", config_json=config_json, peers=3, tflops=TFLOPS.get(parameters), link_mbit=1000)
    regions = [Region(name="de", jurisdictions=("DE",))]
    options = with_members(dataclasses.replace(options, **typed), dict.fromkeys("abc", "DE"), regions)
    made = draft_charter(options)
    made = preset_for_members(HOME_LINKS).complete(
        replace(made, model=replace(made.model, parameters=parameters)), options
    )
    check_charter(made)
    return made, options


@pytest.mark.parametrize("link_mbit", [100, 1000, 10_000])
@pytest.mark.parametrize(("parameters", "fragments", "step_tokens"), [(DENSE, 32, 2**20), (MOE, 105, 2**22)])
def test_link_and_node_fit_into_the_rounds_and_their_deadlines(
    parameters: int, fragments: int, step_tokens: int, link_mbit: int
) -> None:
    charter, options = planned(parameters, link_mbit=link_mbit)
    training = charter.training
    plan = clusters.predict_pass(charter, options)
    run = Run(charter).of_round(1)
    assert (training.fragments, training.fragment_layout) == (fragments, "contiguous")
    assert training.batch_size * training.sequence_length == step_tokens
    assert training.round_steps == int(training.round_seconds / plan["step_s"])
    needed_s = max(plan["link_s"], plan["node_s"]) / fragments
    assert needed_s < training.round_seconds
    assert training.inner_steps > 90
    assert 2 * needed_s < scaled_deadlines(run, Phase.REDUCE).ceiling_s < 10 * training.round_seconds
    assert run.state_pass_s > run.state_bytes / 1e9
    assert charter.deadlines.fastest_bps == max(10**9, link_mbit * 10**6)
    assert not clusters.round_warnings(charter, options)


@pytest.mark.parametrize(
    ("tflops", "link_mbit", "codec", "said"),
    [(3200, 1000, "int8", "keep up"), (25_600, 100, "int2", "the link limits"), (1e6, 1e5, "int8", "the node limits")],
)
def test_summary_names_the_bottleneck(tflops: float, link_mbit: float, codec: str, said: str) -> None:
    charter, options = planned(30 * 10**9, tflops=tflops, link_mbit=link_mbit)
    text = "\n".join(summary.report(charter, options)[1])
    assert charter.reduce.codec == codec
    assert said in text
    assert "PC" not in text
    assert (90 <= charter.training.inner_steps <= 110) == (said == "keep up")


def test_clusters_get_the_largest_chunks_of_which_each_can_own_a_few() -> None:
    chosen = [planned(size, tflops=3200)[0].reduce.chunk_elements for size in (10**7, 128 * 10**6, MOE)]
    assert chosen == [2**18, 2**20, 2**22]
    assert clusters.chunk_elements(32 * 10**6, peers=64) == 2**18


def test_only_the_chosen_experts_count_for_a_step() -> None:
    model = planned(MOE)[0].model
    assert active_parameters(model) == pytest.approx(22e9, rel=0.01)
    for wrong in ({"num_experts": 10**6}, {"num_experts_per_tok": "8"}, {"num_experts_per_tok": 200}):
        assert active_parameters(replace(model, config_json=json.dumps(QWEN | wrong))) == MOE


def test_explicit_values_are_kept_with_a_warning_if_they_do_not_fit() -> None:
    charter, options = planned(DENSE, round_seconds=1.0)
    assert charter.training.round_seconds == 1
    assert "raise --round-seconds" in clusters.round_warnings(charter, options)[0]
    charter, options = planned(DENSE, inner_steps=2, link_mbit=100)
    assert charter.training.inner_steps == 2
    assert "raise --inner-steps" in clusters.round_warnings(charter, options)[0]


@pytest.mark.parametrize(("parameters", "fragments"), [(10**6, 1), (10**7, 2), (10**8, 4), (10**9, 4), (MOE, 105)])
def test_a_large_model_has_fragments_under_secure_sums_too(parameters: int, fragments: int) -> None:
    charter, _ = planned(parameters, aggregation="secure_sum", rounds=50)
    training = charter.training
    decay = charter.lr_decay
    assert training.fragments == fragments
    assert training.round_steps * fragments == training.inner_steps
    assert decay.from_round + decay.rounds - 1 == 50 * fragments


def test_the_wait_for_secure_sums_is_in_the_plan() -> None:
    charter, options = planned(DENSE, aggregation="secure_sum", link_mbit=1e5)
    plan = clusters.predict_pass(charter, options)
    assert plan["pass_s"] == pytest.approx(
        charter.training.inner_steps * plan["step_s"] + node_seconds(charter, options)
    )
    assert summary.plan_json(charter, options)["decayed_day"] == pytest.approx(90)


def test_only_members_and_clusters_get_contiguous_fragments() -> None:
    assert planned(10**9)[0].training.fragment_layout == "contiguous"
    assert make_home_run_charter(1e9, RunOptions(tflops=3200)).training.fragment_layout == "contiguous"
    assert make_home_run_charter(1e9, RunOptions(tflops=400)).training.fragment_layout == "strided"


def test_two_trillion_parameters_fit_into_frames() -> None:
    charter, _ = planned(MAX_PARAMETERS, tflops=1e6, aggregation="secure_sum")
    assert len(wire.encode(wire.StateIs((bytes(LEAF_BYTES),) * 3 * MAX_CHUNKS))) < wire.MAX_CONTROL_BYTES
    for table, change, remedy in (
        ("model", {"parameters": 2 * 10**12 + 1}, "model.parameters"),
        ("reduce", {"chunk_elements": 2**20}, "too many chunks"),
        ("training", {"fragments": 4}, "raise training.fragments to 30"),
    ):
        with pytest.raises(CharterError, match=remedy):
            check_charter(replace(charter, **{table: replace(getattr(charter, table), **change)}))


def test_large_custom_model_has_fragments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "peers.models.state_dict.read_state_dict", lambda _: SimpleNamespace(named_in=lambda model: model)
    )
    options = RunOptions(adopt=tmp_path / "net.safetensors")
    charters = (own_model.PRESET.complete(make_home_run_charter(size, RunOptions()), options) for size in (1e6, 1e8))
    assert [charter.training.fragments for charter in charters] == [1, 4]
