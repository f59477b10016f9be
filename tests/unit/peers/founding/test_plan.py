"""Tests how `tapestry found` asks what swarm the founder expects, and plans the run's tokens, steps and days for it.

The swarm is described by its number of `peers` and the speed of each in `tflops`. The learning rate decays over the
last fifth of the planned tokens.
"""

import io
import json
import math
import sys

import pytest
from msgspec.structs import replace

from peers.founding import expected_swarm, summary
from peers.founding.hyperparameters import with_reachable_tokens, with_spare_days
from peers.founding.options import RunOptions
from swarm.charter.manifest import DECAY_SHARE, Corpus, Data, SecureSum
from swarm.errors import UsageError
from tests.paths import RESULTS
from tests.unit.peers.founding.charters import DAY_S, RUN_DAYS, make_home_run_charter

CPU_TFLOPS = 0.05


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expected_swarm, "has_gpu", lambda: False)


@pytest.mark.parametrize(
    ("options", "typed_lines", "peers", "tflops"),
    [
        pytest.param(RunOptions(), ["", ""], None, None, id="Enter leaves both open"),
        pytest.param(
            RunOptions(),
            ["many", "0", "2.5", " 50 ", "nan", "1e9", "0,5", "39.5"],
            50,
            39.5,
            id="each question is repeated until its answer is valid",
        ),
        pytest.param(RunOptions(peers=3), ["CPU"], 3, CPU_TFLOPS, id="only the speed is missing"),
        pytest.param(RunOptions(peers=3, tflops=1), [], 3, 1, id="nothing is missing"),
        pytest.param(
            RunOptions(config_json="{}", peers=3, rounds=8, inner_steps=10, batch_size=1, sequence_length=256),
            [],
            3,
            None,
            id="the founder has set all sizes",
        ),
    ],
)
def test_a_terminal_is_asked_for_what_is_missing(
    options: RunOptions,
    typed_lines: list[str],
    peers: int | None,
    tflops: float | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    keyboard = FakeTerminal("".join(f"{line}\n" for line in typed_lines))
    screen = FakeTerminal()

    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", keyboard)
        patch.setattr(sys, "stderr", screen)
        completed = expected_swarm.ask_for_expected_swarm(options)

    assert completed.peers == peers
    assert completed.tflops == tflops
    assert not capsys.readouterr().out, "questions go to stderr"
    was_asked_for_speed = "answer cpu" in screen.getvalue()
    assert was_asked_for_speed == (options.tflops is None and bool(typed_lines))


def test_plan_states_its_assumptions_without_a_terminal() -> None:
    options = expected_swarm.ask_for_expected_swarm(RunOptions())

    plan = "\n".join(summary.format_plan(make_home_run_charter(1e9, options), options))

    assert "8 PCs for 8 hours a day, at 10 TFLOP/s each (assumed" in plan
    assert "--tflops 0.05" in plan


@pytest.mark.parametrize(
    ("options", "message"),
    [
        pytest.param(RunOptions(tflops=math.nan), "--tflops takes a number", id="not a number"),
        pytest.param(RunOptions(tflops=25_600, lora=16), "give --tflops 2000 or less", id="a cluster for an adapter"),
    ],
)
def test_an_impossible_speed_is_refused(options: RunOptions, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        expected_swarm.ask_for_expected_swarm(options)


@pytest.mark.parametrize("peers", [8, 50, 200])
def test_the_tokens_last_the_expected_swarm_for_all_days(peers: int) -> None:
    parameters = 1e9
    options = RunOptions(peers=peers, tflops=30)

    charter = make_home_run_charter(parameters, options)

    # Training on a token takes six operations for each parameter.
    tokens_per_peer_and_s = 30e12 / (6 * parameters)
    assert charter.lr_decay.tokens == pytest.approx(peers * tokens_per_peer_and_s * RUN_DAYS * DAY_S)
    assert "after about 72 days, and is at a hundredth after 90 days" in summary.format_plan(charter, options)[1]


@pytest.mark.parametrize(
    ("billion_tokens", "remedy"),
    [pytest.param(3, "run finish", id="done early"), pytest.param(900, "raise --valid-days", id="not done in time")],
)
def test_repeats_and_tokens_that_do_not_fit_the_days_are_named(billion_tokens: int, remedy: str) -> None:
    options = RunOptions(peers=8, tflops=10, tokens=billion_tokens * 10**9)
    corpus = Corpus(name="laws", digest="", bytes=1, tokens=10**9, licences=(), share=1)
    charter = replace(make_home_run_charter(1e9, options), data=Data(corpora=(corpus,)))

    lines = summary.format_plan(charter, options)

    assert remedy in lines[-2]
    assert f"laws is read {billion_tokens}.00 times" in lines[-1]


@pytest.mark.parametrize(
    ("options", "batch_size", "sequence_length", "round_seconds"),
    [
        pytest.param(RunOptions(tflops=CPU_TFLOPS), 2, 128, 41, id="a step of at most five seconds"),
        pytest.param(RunOptions(tflops=CPU_TFLOPS, sequence_length=1024), 1, 1024, 66, id="a typed length"),
    ],
)
def test_cpus_get_short_steps_unless_the_founder_types_others(
    options: RunOptions, batch_size: int, sequence_length: int, round_seconds: int
) -> None:
    training = make_home_run_charter(135e6, options).training

    assert training.batch_size == batch_size
    assert training.sequence_length == sequence_length
    assert training.round_seconds == round_seconds


def test_the_report_of_a_secure_run_counts_the_wait_for_its_rounds() -> None:
    options = RunOptions(peers=3, aggregation="secure_sum")
    charter = make_home_run_charter(1e9, options)
    training = replace(charter.training, waits=True, fragments=1, round_seconds=0)
    charter = replace(charter, training=training, aggregation=SecureSum(group_size=16))
    charter = with_reachable_tokens(charter, options)

    fields, lines = summary.report(charter, options)

    text = "\n".join([*lines, summary.format_auxiliary_peers(charter), *summary.format_small_server(charter)])
    assert "after everybody's steps" in text
    assert "trainers wait" in text
    assert "--round-seconds" not in text

    round_tokens = 3 * 30 * 65_536  # Three peers make 30 steps of this many tokens.
    steps_s = 1180
    sent_bytes = 1e9 * (1 + 0.2 + 0.375 + 5 / 256)  # the masked update, a fifth of it for voters, and means in int3
    wait_s = 8 * sent_bytes / 20e6
    assert fields["plan"]["tokens_per_day"] == pytest.approx(round_tokens * DAY_S / (steps_s + wait_s), rel=0.01)
    assert fields["plan"]["decay_day"] == pytest.approx((1 - DECAY_SHARE) * RUN_DAYS)


def count_valid_days(options: RunOptions) -> int:
    """Return after how many days the charter expires, including those that `found` adds for a slow swarm."""
    charter = with_spare_days(make_home_run_charter(1e9, options), options)
    return summary.hyperparameters_json(charter)["days"]


@pytest.mark.parametrize(("peers", "benchmark"), [(8, "decay-8"), (50, "seed-0/home"), (200, "decay-200")])
def test_the_charter_outlasts_the_simulated_decay(peers: int, benchmark: str) -> None:
    simulation = json.loads((RESULTS / f"home/{benchmark}.json").read_text())
    # `decay_day` is the day on which the decay begins.
    simulated_end_day = simulation["decay_day"] / (1 - DECAY_SHARE)

    valid_days = count_valid_days(RunOptions(peers=peers, tflops=30))

    assert valid_days == 104, "90 days, and 15 % to spare"
    assert valid_days > simulated_end_day


def test_duration_is_not_extended_without_peers_or_with_explicit_tokens() -> None:
    assert count_valid_days(RunOptions()) == RUN_DAYS
    assert count_valid_days(RunOptions(peers=8, tokens=10**13)) == RUN_DAYS
