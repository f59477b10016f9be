"""The rules of `make lab NAME=race`: its scale, its choice of hivemind's settings, and its verdict."""

import pytest

from benchmarks.home.charters import founded_charter
from benchmarks.wan import plan
from peers.founding.throughput import step_seconds
from tests.lab.race.course import STEP_S, scaled_links, with_scaled_rounds
from tests.lab.race.verdict import OURS, PATCHED, THEIRS, Row, best, judged, seconds_to


def heat(*losses: float) -> Row:
    return {"bits_per_byte": losses[-1], "curve": [(10.0 * at, loss) for at, loss in enumerate(losses, 1)]}


def test_a_target_is_reached_at_the_first_crossing() -> None:
    curve = heat(4.0, 3.0, 3.5, 2.0)["curve"]
    assert [seconds_to(target, curve) for target in (5.0, 3.25, 2.0, 1.9)] == [10.0, 17.5, 40.0, None]


def test_the_target_is_the_worse_final_loss_and_a_tie_is_no_win() -> None:
    won = judged({OURS: heat(4.0, 2.0), THEIRS: heat(4.0, 3.0), PATCHED: heat(4.0, 3.5)})
    assert won["is_sooner"]
    assert [one["seconds_to_target"] for one in won["contestants"]] == [15.0, 20.0, None]
    assert not judged({OURS: heat(4.0, 3.0), THEIRS: heat(4.0, 2.0)})["is_sooner"]
    assert not judged({OURS: heat(4.0, 3.0), THEIRS: heat(4.0, 3.0)})["is_sooner"]


def test_hivemind_races_with_the_best_settings_of_each_link() -> None:
    tried = [
        {"setting": {"link_mbit": link, "patched": patched, "epoch_steps": steps}, "bits_per_byte": loss}
        for steps, (link, patched, loss) in enumerate(
            [(20, False, None), (20, False, 3.0), (20, False, 2.9), (20, True, 2.8), (100, False, 2.7)]
        )
    ]
    assert {name: one["epoch_steps"] for name, one in best(tried, 20).items()} == {THEIRS: 2, PATCHED: 3}


def test_a_link_carries_as_many_bits_for_each_parameter_and_step_as_at_home() -> None:
    full = founded_charter(10**9, 20)
    topology = scaled_links(20, 250_000)
    up_bps = topology.hosts[0].rate_bps
    assert up_bps * STEP_S / 250_000 == pytest.approx(20e6 * step_seconds(full) / 10**9, rel=1e-4)
    shaped = {(step.namespace, step.lines[0]) for step in plan.steps(topology, str) if step.tool == "tc"}
    for namespace, device, rate_bps in (("host0", "eth0", up_bps), ("core", "h0", 5 * up_bps)):
        begin = f"qdisc add dev {device} root tbf rate {rate_bps}bit burst {topology.burst_bytes} "
        assert any(name == namespace and line.startswith(begin) for name, line in shaped)


def test_a_round_holds_as_many_steps_as_at_home() -> None:
    full = founded_charter(10**9, 20)
    small = with_scaled_rounds(founded_charter(250_000, 20), 20)
    steps = full.training.round_seconds / step_seconds(full)
    assert small.training.round_seconds / STEP_S == pytest.approx(steps, rel=0.01)
    assert (small.outer, small.reduce.codec) == (full.outer, full.reduce.codec)
    assert small.training.fragments == full.training.fragments
