"""`tapestry bench allreduce`: its JSON fields, statistics and tables, and its handling of invalid numbers."""

import io
import json
import os
import platform
from functools import partial

import pytest
from rich.console import Console
from typer.testing import CliRunner

from benchmarks import harness
from benchmarks.allreduce import run
from benchmarks.allreduce.run import ENGINES, check_memory
from benchmarks.cli import app
from benchmarks.harness import to_json
from benchmarks.workers.interface import Plan, Site
from swarm.errors import UsageError
from tests.reference import headline


def _sample(data_s: float) -> harness.Sample:
    return {
        "form_s": 0.1,
        "data_s": data_s,
        "round_s": 0.1 + data_s,
        "commit_s": 0.2,
        "cpu_s_per_peer": data_s / 2,
        "commit_cpu_s_per_peer": 0.25,
        "wire_bytes_per_peer": 1e9,
        "rss_extra_bytes": 1_000_000,
        "rss_beyond_bytes": 200_000,
        "rms_error": 0.01,
    }


def _repeated(engine: str, *repetitions: tuple[float, ...]) -> run.Result:
    plan = Plan(sites=(Site(),) * 4, codec="int8", elements=32_000_000)
    played = [harness.Rounds([_sample(one) for one in seconds], incomplete=1) for seconds in repetitions]
    return run.result(engine, plan, played, peak_bytes_per_parameter=21.5)


def _result(engine: str, *seconds: float) -> run.Result:
    return _repeated(engine, seconds)


def test_engines_take_turns_and_an_incomplete_round_is_repeated() -> None:
    order: list[str] = []

    def play(name: str, index: int) -> harness.Sample | None:
        order.append(f"{name}{index}")
        return None if order[-1] == "b2" else {"index": index}

    plays = {name: partial(play, name) for name in "ab"}
    played = harness.take_turns(plays, "", rounds=2, warm_up=1, notify=lambda _: None)

    assert order == ["a1", "b1", "a2", "b2", "a3", "b3", "b4"]
    assert played["a"] == harness.Rounds([{"index": 2}, {"index": 3}], incomplete=0)
    assert played["b"] == harness.Rounds([{"index": 3}, {"index": 4}], incomplete=1)


def test_the_speedup_compares_engines_within_each_repetition() -> None:
    # A whole round takes 0.3 s more than its data phase. The machine is slow in the second repetition.
    ours = _repeated("tapestry", (0.7, 0.7, 9.0), (1.7, 1.7, 1.7), (0.7, 0.7, 0.7))
    theirs = _repeated("hivemind", (3.7, 3.7, 3.7), (8.7, 8.7, 8.7), (5.7, 5.7, 5.7))
    assert (ours.rounds, ours.incomplete_rounds) == (3, 3)

    speedup = run.speedup(ours, theirs)
    assert speedup.ratios == pytest.approx((4.0, 4.5, 6.0))
    assert str(speedup).endswith("4.50 times as fast as hivemind's (median of 3 repetitions, from 4.00 to 6.00).")


def test_a_comparison_is_repeated_three_times_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    hivemind_s = iter([4.7, 3.7, 6.7])

    def measure_in_turns(plans: dict[str, Plan], rounds: int, notify: harness.ProgressLog) -> dict[str, harness.Rounds]:
        assert list(plans) == ["tapestry", "hivemind"]
        seconds = {"tapestry": 0.7, "hivemind": next(hivemind_s)}
        return {name: harness.Rounds([_sample(seconds[name])] * rounds) for name in plans}

    monkeypatch.setattr(run, "measure_in_turns", measure_in_turns)
    monkeypatch.setattr(run, "bytes_per_parameter", lambda plan, notify: 20.0)
    monkeypatch.setattr(run, "ns_per_parameter", lambda plan, rounds, notify: (30.0, 3.0))
    monkeypatch.setattr(run, "available_memory_bytes", lambda: 10**11)
    outcome = CliRunner().invoke(app, ["allreduce", "--baseline", "hivemind", "--rounds", "2", "--json"])

    document = json.loads(outcome.stdout)
    (speedup,) = document["speedups"]
    assert [speedup[name] for name in ("median", "min", "max")] == pytest.approx([5.0, 4.0, 7.0])
    assert [result["rounds"] for result in document["results"]] == [2, 2]

    monkeypatch.setattr("tests.reference.results.allreduce.read", lambda name: document)
    assert "**5.0 times** as fast as hivemind (median of 3 runs, 4.0 to 7.0)" in headline.table()


def test_result_has_medians_and_spread() -> None:
    result = _result("tapestry", 3.0, 1.0, 2.0)
    assert (result.rounds, result.data_s, result.cpu_s_per_peer) == (3, 2.0, 1.0)
    assert result.spread["data_s"] == (1.0, 3.0)
    assert result.wire_bps_per_peer == 4e9
    assert result.spread["wire_bps_per_peer"] == (8e9 / 3, 8e9)


def test_json_has_the_names_of_the_contract() -> None:
    document = run.Document(machine=harness.fingerprint(), results=(_result("tapestry", 1.0),))
    parsed = json.loads(to_json(document))
    setup = {"engine", "codec", "peers", "mb", "rounds"}
    figures = {"form_s", "data_s", "cpu_s_per_peer", "wire_bytes_per_peer", "rss_extra_bytes"}
    assert setup | figures | {"spread", "peak_bytes_per_parameter"} <= parsed["results"][0].keys()
    assert figures <= parsed["results"][0]["spread"].keys()
    assert parsed["results"][0]["spread"]["form_s"] == [0.1, 0.1]


def test_table_shows_ratios_against_ours() -> None:
    text = io.StringIO()
    Console(file=text, width=160).print(run.table([_result("tapestry", 1.0), _result("hivemind", 4.0)]))
    assert "4.0x ours" in text.getvalue()
    assert "[4.00-4.00]" in text.getvalue()


def test_table_shows_the_whole_round_beside_the_all_reduce() -> None:
    text = io.StringIO()
    Console(file=text, width=80).print(run.table([_result("tapestry", 1.0)]))
    rows = [line.split("│") for line in text.getvalue().splitlines() if "│" in line]
    medians = {row[1].strip(): row[2].split()[0] for row in rows}
    assert (medians["all-reduce s"], medians["whole round s"], medians["whole CPU s"]) == ("1.10", "1.30", "0.75")


def test_fingerprint_names_no_host_and_no_path() -> None:
    text = to_json(run.Document(machine=harness.fingerprint(), results=()))
    assert platform.node() == "" or f'"{platform.node()}"' not in text
    assert os.getcwd() not in text
    assert harness.fingerprint().packages.keys() >= {"torch", "hivemind"}


def test_insufficient_memory_is_a_usage_error() -> None:
    check_memory(peers=4, mb=128, available_bytes=8_000_000_000)
    with pytest.raises(UsageError, match="take fewer peers or a smaller --mb"):
        check_memory(peers=4, mb=128, available_bytes=1_000_000_000)
    with pytest.raises(UsageError, match=r"need about 8\.9 GB .* compare fewer engines"):
        check_memory(peers=4, mb=128, available_bytes=8_000_000_000, engines=("tapestry", "hivemind"))


@pytest.mark.parametrize(
    "arguments",
    [
        ["--peers", "1"],
        ["--peers", "65"],
        ["--mb", "0"],
        ["--rounds", "0"],
        ["--codec", "int7"],
        ["--baseline", "nccl"],
        ["--mb", "many"],
    ],
)
def test_bad_numbers_exit_2(arguments: list[str]) -> None:
    assert CliRunner().invoke(app, ["allreduce", *arguments]).exit_code == 2


def test_more_memory_than_the_machine_has_is_refused_before_anything_starts() -> None:
    outcome = CliRunner().invoke(app, ["allreduce", "--peers", "64", "--mb", "1000000"])
    assert isinstance(outcome.exception, UsageError)


def test_every_engine_answers_every_codec_the_command_line_offers() -> None:
    for engine in ENGINES.values():
        assert engine.codecs.keys() == {"int8", "int4", "int2", "bfloat16", "float32", "secagg16"}
