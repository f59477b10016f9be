"""Tests the rules of `make lab NAME=race`, in which Tapestry and hivemind race to reach the same loss.

The race trains a small model on slowed links, scaled so that it behaves like a large model on home links. hivemind
takes part both as released (`THEIRS`) and with a patch (`PATCHED`). Losses are in bits per byte.
"""

import pytest

from benchmarks.home.charters import founded_charter
from benchmarks.wan import plan
from peers.founding.throughput import step_seconds
from tests.lab.race.course import STEP_S, scaled_links, with_scaled_rounds
from tests.lab.race.verdict import OURS, PATCHED, THEIRS, Row, best_settings, judge_race, seconds_to

LARGE_PARAMETERS = 10**9
SMALL_PARAMETERS = 250_000
HOME_LINK_MBIT = 20


def result_with_losses(*losses: float) -> Row:
    """Return a contestant's result that has these losses after 10, 20, 30, ... seconds."""
    curve = [(10.0 * position, loss) for position, loss in enumerate(losses, start=1)]
    return {"bits_per_byte": losses[-1], "curve": curve}


def trial(*, link_mbit: int, patched: bool, epoch_steps: int, loss: float | None) -> Row:
    """Return the result of trying one of hivemind's settings. A trial that has failed has no loss."""
    return {"setting": {"link_mbit": link_mbit, "patched": patched, "epoch_steps": epoch_steps}, "bits_per_byte": loss}


@pytest.mark.parametrize(
    ("target", "expected_s"),
    [
        pytest.param(5.0, 10.0, id="below it from the start"),
        pytest.param(3.25, 17.5, id="interpolated at the first of several crossings"),
        pytest.param(2.0, 40.0, id="at the last point"),
        pytest.param(1.9, None, id="never"),
    ],
)
def test_a_target_is_reached_at_the_first_crossing(target: float, expected_s: float | None) -> None:
    curve = result_with_losses(4.0, 3.0, 3.5, 2.0)["curve"]

    assert seconds_to(target, curve) == expected_s


def test_the_target_is_the_worse_final_loss_of_tapestry_and_released_hivemind() -> None:
    results = {
        OURS: result_with_losses(4.0, 2.0),
        THEIRS: result_with_losses(4.0, 3.0),
        PATCHED: result_with_losses(4.0, 3.5),
    }

    verdict = judge_race(results)

    # The target is 3.0, which Tapestry reaches halfway between its two points.
    seconds = {contestant["name"]: contestant["seconds_to_target"] for contestant in verdict["contestants"]}
    assert seconds == {OURS: 15.0, THEIRS: 20.0, PATCHED: None}
    assert verdict["is_sooner"]


@pytest.mark.parametrize("their_final_loss", [2.0, 3.0], ids=["hivemind is sooner", "a tie"])
def test_tapestry_wins_only_if_it_is_strictly_sooner(their_final_loss: float) -> None:
    verdict = judge_race({OURS: result_with_losses(4.0, 3.0), THEIRS: result_with_losses(4.0, their_final_loss)})

    assert not verdict["is_sooner"]


def test_hivemind_races_with_the_best_settings_of_each_link() -> None:
    failed = trial(link_mbit=20, patched=False, epoch_steps=0, loss=None)
    worse_as_released = trial(link_mbit=20, patched=False, epoch_steps=1, loss=3.0)
    best_as_released = trial(link_mbit=20, patched=False, epoch_steps=2, loss=2.9)
    best_patched = trial(link_mbit=20, patched=True, epoch_steps=3, loss=2.8)
    on_another_link = trial(link_mbit=100, patched=False, epoch_steps=4, loss=2.7)

    settings = best_settings([failed, worse_as_released, best_as_released, best_patched, on_another_link], link_mbit=20)

    assert settings == {THEIRS: best_as_released["setting"], PATCHED: best_patched["setting"]}


def test_a_link_carries_as_many_bits_for_each_parameter_and_step_as_at_home() -> None:
    large_step_s = step_seconds(founded_charter(LARGE_PARAMETERS, HOME_LINK_MBIT))
    bits_at_home = HOME_LINK_MBIT * 1e6 * large_step_s / LARGE_PARAMETERS

    upload_bps = scaled_links(HOME_LINK_MBIT, SMALL_PARAMETERS).hosts[0].rate_bps

    assert upload_bps * STEP_S / SMALL_PARAMETERS == pytest.approx(bits_at_home, rel=1e-4)


@pytest.mark.parametrize(
    ("namespace", "device", "times_upload_rate"), [("host0", "eth0", 1), ("core", "h0", 5)], ids=["upload", "download"]
)
def test_links_are_shaped_with_downloads_five_times_as_fast(
    namespace: str, device: str, times_upload_rate: int
) -> None:
    topology = scaled_links(HOME_LINK_MBIT, SMALL_PARAMETERS)
    rate_bps = times_upload_rate * topology.hosts[0].rate_bps

    steps = plan.steps(topology, str)

    tc_commands = [step.lines[0] for step in steps if step.tool == "tc" and step.namespace == namespace]
    rate_limit = f"qdisc add dev {device} root tbf rate {rate_bps}bit burst {topology.burst_bytes} "
    assert any(command.startswith(rate_limit) for command in tc_commands)


def test_a_round_holds_as_many_steps_as_at_home() -> None:
    large = founded_charter(LARGE_PARAMETERS, HOME_LINK_MBIT)
    steps_at_home = large.training.round_seconds / step_seconds(large)

    small = with_scaled_rounds(founded_charter(SMALL_PARAMETERS, HOME_LINK_MBIT), HOME_LINK_MBIT)

    assert small.training.round_seconds / STEP_S == pytest.approx(steps_at_home, rel=0.01)
    assert small.outer == large.outer
    assert small.reduce.codec == large.reduce.codec
    assert small.training.fragments == large.training.fragments
