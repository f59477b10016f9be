"""`tapestry bench allreduce`: its JSON fields, statistics and tables, and its handling of invalid numbers.

It compares *engines*, such as Tapestry and hivemind. A *sample* holds one round's figures. A round forms a group,
exchanges data and commits. A comparison is *repeated* several times, with several rounds each.
"""

import json
import os
import platform
from functools import partial

import pytest
from typer.testing import CliRunner

from benchmarks import harness
from benchmarks.allreduce import run
from benchmarks.allreduce.run import ENGINES, check_memory
from benchmarks.cli import app
from benchmarks.harness import to_json
from benchmarks.workers.interface import Plan, Site
from swarm.errors import UsageError
from tests.reference import headline
from tests.unit.benchmarks.tables import render


def make_sample(data_s: float) -> harness.Sample:
    """Return the figures of a round that takes 0.3 s longer than its exchange of data."""
    return {
        "form_s": 0.1,
        "data_s": data_s,
        "round_s": 0.1 + data_s,
        "commit_s": 0.2,
        "cpu_s_per_peer": data_s / 2,
        "commit_cpu_s_per_peer": 0.25,
        "wire_bytes_per_peer": 1e9,
        "node_cpu_s": data_s,
        "loop_cpu_s": data_s / 10,
        "peak_bytes": 1e8 * data_s,
        "rss_extra_bytes": 1_000_000,
        "rss_beyond_bytes": 200_000,
        "rms_error": 0.01,
    }


def make_result(engine: str, *repetitions: list[float]) -> run.Result:
    """Summarise repetitions, each of which lists its rounds' `data_s`, and has had one incomplete round."""
    plan = Plan(sites=(Site(),) * 4, codec="int8", elements=32_000_000)
    rounds = [harness.Rounds(list(map(make_sample, seconds)), incomplete=1) for seconds in repetitions]
    return run.result(engine, plan, rounds, run.Costs(peak_bytes=21.5))


def test_engines_take_turns_and_an_incomplete_round_is_repeated() -> None:
    order: list[str] = []

    def play_round(engine: str, index: int) -> harness.Sample | None:
        order.append(f"{engine}{index}")
        is_incomplete = order[-1] == "b2"
        return None if is_incomplete else {"index": index}

    engines = {"a": partial(play_round, "a"), "b": partial(play_round, "b")}

    rounds = harness.take_turns(engines, "", rounds=2, warm_up=1, notify=lambda _: None)

    assert order == ["a1", "b1", "a2", "b2", "a3", "b3", "b4"]
    assert rounds["a"] == harness.Rounds([{"index": 2}, {"index": 3}], incomplete=0)
    assert rounds["b"] == harness.Rounds([{"index": 3}, {"index": 4}], incomplete=1)


def test_the_speedup_compares_engines_within_each_repetition() -> None:
    # The median whole rounds take 1, 2 and 1 s against 4, 9 and 6 s. The machine is slow in the second repetition.
    ours = make_result("tapestry", [0.7, 0.7, 9.0], [1.7] * 3, [0.7] * 3)
    theirs = make_result("hivemind", [3.7] * 3, [8.7] * 3, [5.7] * 3)

    speedup = run.speedup(ours, theirs)

    assert (ours.rounds, ours.incomplete_rounds) == (3, 3)
    assert speedup.ratios == pytest.approx((4.0, 4.5, 6.0))
    text = speedup.describe("It")
    assert text == "It is 4.50 times as fast as hivemind's (median of 3 repetitions, from 4.00 to 6.00)."


@pytest.fixture
def stand_in_engines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let rounds take 2 s with the whole node and 1 s bare. hivemind's take 5, 4 and 7 s in the three repetitions."""
    hivemind_data_s = iter([4.7, 3.7, 6.7])

    def measure_in_turns(plans: dict[str, Plan], rounds: int, notify: harness.ProgressLog) -> dict[str, harness.Rounds]:
        assert list(plans) == ["tapestry-verified", "tapestry", "hivemind"]
        data_s = {"tapestry-verified": 1.7, "tapestry": 0.7, "hivemind": next(hivemind_data_s)}
        return {engine: harness.Rounds([make_sample(data_s[engine])] * rounds) for engine in plans}

    monkeypatch.setattr(run, "measure_in_turns", measure_in_turns)
    monkeypatch.setattr(run, "measure_idle", lambda plan: [make_sample(0.1)])
    monkeypatch.setattr(run, "available_memory_bytes", lambda: 10**11)


@pytest.mark.usefixtures("stand_in_engines")
def test_a_comparison_is_repeated_three_times_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    outcome = CliRunner().invoke(app, ["allreduce", "--baseline", "hivemind", "--rounds", "2", "--json"])

    document = json.loads(outcome.stdout)
    (speedup,) = document["speedups"]
    assert [speedup["median"], speedup["min"], speedup["max"]] == pytest.approx([5.0, 4.0, 7.0])
    assert [result["rounds"] for result in document["results"]] == [2, 2]

    # The README's table of results can be made from this document, and states the whole node's figure.
    monkeypatch.setattr("tests.reference.results.allreduce.read", lambda name: document)
    assert "**2.5 times** as fast as hivemind (median of 3 runs, 2.0 to 3.5)" in headline.table()


@pytest.mark.usefixtures("stand_in_engines")
def test_the_variant_verified_is_the_whole_node_and_runs_once() -> None:
    outcome = CliRunner().invoke(app, ["allreduce", "--baseline", "hivemind", "--variant", "verified", "--json"])

    document = json.loads(outcome.stdout)
    bare, _, verified = document["results"]
    assert verified == document["whole_node"]
    assert [ratio["engine"] for ratio in document["whole_node_speedups"]] == ["hivemind"]
    # Its 32 million parameters take 160 MB and 1.6 s more than an idle peer does.
    for result in (verified, bare):
        assert (result["peak_bytes_per_parameter"], result["node_ns_per_parameter"]) == pytest.approx((5, 50))


@pytest.mark.usefixtures("stand_in_engines")
def test_the_text_leads_with_the_whole_node() -> None:
    text = CliRunner().invoke(app, ["allreduce", "--baseline", "hivemind"]).stdout

    assert text.index("whole node") < text.index("bare round") < text.index("hivemind")
    assert text.index("The whole node's round is 2.50 times") < text.index("The bare round is 5.00 times")


def test_result_has_medians_and_spread() -> None:
    bits_per_round = 8e9

    result = make_result("tapestry", [3.0, 1.0, 2.0])

    assert (result.rounds, result.data_s, result.cpu_s_per_peer) == (3, 2.0, 1.0)
    assert result.spread["data_s"] == (1.0, 3.0)
    assert result.wire_bps_per_peer == bits_per_round / 2.0
    assert result.spread["wire_bps_per_peer"] == (bits_per_round / 3.0, bits_per_round / 1.0)


def test_json_has_the_documented_fields() -> None:
    document = run.Document(machine=harness.fingerprint(), results=(make_result("tapestry", [1.0]),))

    (result,) = json.loads(to_json(document))["results"]

    setup = {"engine", "codec", "peers", "mb", "rounds"}
    figures = {"form_s", "data_s", "cpu_s_per_peer", "wire_bytes_per_peer", "rss_extra_bytes"}
    assert setup | figures | {"spread", "peak_bytes_per_parameter"} <= result.keys()
    assert figures <= result["spread"].keys()
    assert result["spread"]["form_s"] == [0.1, 0.1]


def test_table_shows_ratios_against_ours() -> None:
    table = render(run.table([make_result("tapestry", [1.0]), make_result("hivemind", [4.0])]), width=160)

    assert "4.0x ours" in table
    assert "[4.00-4.00]" in table


def test_table_shows_the_whole_round_beside_the_all_reduce() -> None:
    table = render(run.table([make_result(run.WHOLE_NODE, [1.0])]), width=80)

    rows = [line.strip("│").split("│") for line in table.splitlines() if "│" in line]
    medians = {row[0].strip(): row[1].split()[0] for row in rows}
    assert medians["all-reduce s"] == "1.10"
    assert medians["whole round s"] == "1.30"
    assert medians["whole CPU s"] == "0.75"


def test_description_of_the_machine_names_no_host_and_no_path() -> None:
    machine = harness.fingerprint()

    text = to_json(run.Document(machine=machine, results=()))

    assert platform.node() == "" or f'"{platform.node()}"' not in text
    assert os.getcwd() not in text
    assert machine.packages.keys() >= {"torch", "hivemind"}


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
        assert engine.codecs.keys() == {"int8", "int4", "int2", "bfloat16", "float32", "secagg16", "secagg8"}
