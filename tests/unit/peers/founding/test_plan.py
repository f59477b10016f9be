"""`found` asks for the expected swarm, and plans tokens and steps for it."""

import io
import json
import math
import sys
from dataclasses import replace as changed

import pytest
from msgspec.structs import replace

from peers.founding import expected_swarm, summary
from peers.founding.hyperparameters import with_spare_days
from peers.founding.options import RunOptions
from swarm.charter.manifest import DECAY_SHARE, Corpus, Data, SecureSum
from swarm.errors import UsageError
from tests.paths import RESULTS
from tests.unit.peers.founding.charters import make_home_run_charter


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expected_swarm, "has_gpu", lambda: False)


@pytest.mark.parametrize(
    ("given", "keys", "wanted"),
    [
        (RunOptions(), "\n\n", (None, None)),
        (RunOptions(), "many\n0\n2.5\n 50 \nnan\n1e9\n0,5\n39.5\n", (50, 39.5)),
        (RunOptions(peers=3), "CPU\n", (3, 0.05)),
        (RunOptions(peers=3, tflops=1), "", (3, 1)),
    ],
)
def test_a_terminal_is_asked_for_what_is_missing(
    given: RunOptions, keys: str, wanted: object, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", Terminal(keys))
        patch.setattr(sys, "stderr", screen := Terminal())
        options = expected_swarm.ask_for_expected_swarm(given)
    assert (options.peers, options.tflops) == wanted
    assert not capsys.readouterr().out
    assert ("answer cpu" in screen.getvalue()) == (given.tflops is None)


def test_plan_states_its_assumptions_without_a_terminal() -> None:
    options = expected_swarm.ask_for_expected_swarm(RunOptions())
    said = "\n".join(summary.format_plan(make_home_run_charter(1e9, options), options))
    assert "8 PCs for 8 hours a day, at 10 TFLOP/s each (assumed" in said
    assert "--tflops 0.05" in said
    with pytest.raises(UsageError, match="--tflops takes a number"):
        expected_swarm.ask_for_expected_swarm(RunOptions(tflops=math.nan))
    with pytest.raises(UsageError, match="give --tflops 2000 or less"):
        expected_swarm.ask_for_expected_swarm(RunOptions(tflops=25_600, lora=16))


@pytest.mark.parametrize("peers", [8, 50, 200])
def test_the_tokens_last_the_expected_swarm_for_all_days(peers: int) -> None:
    charter = make_home_run_charter(1e9, options := RunOptions(peers=peers, tflops=30))
    assert charter.lr_decay.tokens == pytest.approx(peers * 5000 * 90 * 86_400)
    assert "after about 72 days, and is at a hundredth after 90 days" in summary.format_plan(charter, options)[1]


@pytest.mark.parametrize(("billions", "remedy"), [(3, "run finish"), (900, "raise --valid-days")])
def test_repeats_and_tokens_that_do_not_fit_the_days_are_named(billions: int, remedy: str) -> None:
    options = RunOptions(peers=8, tflops=10, tokens=billions * 10**9)
    text = Corpus(name="laws", digest="", bytes=1, tokens=10**9, licences=(), share=1)
    *_, advice, repeats = summary.format_plan(
        replace(make_home_run_charter(1e9, options), data=Data(corpora=(text,))), options
    )
    assert remedy in advice
    assert f"laws is read {billions}.00 times" in repeats


def test_cpus_get_short_steps_unless_the_founder_types_others() -> None:
    options = RunOptions(tflops=0.05)
    short, typed = (
        make_home_run_charter(135e6, one).training for one in (options, changed(options, sequence_length=1024))
    )
    assert (short.batch_size, short.sequence_length, short.round_seconds) == (2, 128, 41)
    assert (typed.batch_size, typed.sequence_length, typed.round_seconds) == (1, 1024, 66)


def test_the_report_of_a_secure_run_counts_the_wait_for_its_rounds() -> None:
    charter = make_home_run_charter(1e9, options := RunOptions(peers=3, aggregation="secure_sum"))
    training = replace(charter.training, waits=True, fragments=1, round_seconds=0)
    charter = replace(charter, training=training, aggregation=SecureSum())
    fields, lines = summary.report(charter, options)
    said = "\n".join([*lines, summary.format_auxiliary_peers(charter), *summary.format_small_server(charter)])
    assert "after everybody's steps" in said
    assert "trainers wait" in said
    assert "--round-seconds" not in said
    assert fields["plan"]["tokens_per_day"] == pytest.approx(3 * 30 * 65_536 * 86_400 / (1180 + 1600), rel=0.01)
    assert fields["plan"]["decay_day"] == pytest.approx(72)


def days_of(options: RunOptions) -> int:
    return summary.hyperparameters_json(with_spare_days(make_home_run_charter(1e9, options), options))["days"]


@pytest.mark.parametrize(("peers", "name"), [(8, "decay-8"), (50, "seed-0/home"), (200, "decay-200")])
def test_the_charter_outlasts_the_simulated_decay(peers: int, name: str) -> None:
    simulated = json.loads((RESULTS / f"home/{name}.json").read_text())
    assert simulated["decay_day"] / (1 - DECAY_SHARE) < days_of(RunOptions(peers=peers, tflops=30)) == 104


def test_duration_is_not_extended_without_peers_or_with_explicit_tokens() -> None:
    assert days_of(RunOptions()) == days_of(RunOptions(peers=8, tokens=10**13)) == 90
