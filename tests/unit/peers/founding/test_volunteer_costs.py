"""Tests what a lone founder's run costs a volunteer, and how `found`, `join` and the public page quote that."""

import dataclasses
from pathlib import Path

import pytest

from peers.founding import summary
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.founding.volunteer_costs import budget_warnings, preset_for_volunteers, quote_volunteer
from peers.machine.daily import PeerInRun
from peers.machine.fit import hypothetical_peer
from peers.machine.peer_role import RunPeers
from peers.machine.quote import Quote, quote_costs
from peers.running.configs import node_config
from peers.running.credit.sums import Sums
from peers.running.options import PeerOptions
from peers.running.run_summary import summarise_run
from peers.tools.page.figures import figures_of
from peers.tools.page.markup import render_files
from swarm import events
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.preflight_process import Findings
from tests.governing import change_charter
from tests.unit.peers.founding.charters import make_home_run_charter

SHORT_RUN = RunOptions(tokens=10**9, peers=1)


def found(options: RunOptions, parameters: float = 135e6) -> Charter:
    return make_home_run_charter(parameters, options, preset_for_volunteers(HOME_LINKS))


def cost_line_of_join(charter: Charter, gpu_gb: float, options: PeerOptions | None = None) -> str:
    behind_nat = events.Reachable(how="behind NAT", host="", port=1, relays=(), asked=1)
    findings = Findings(peer_id=Identity.generate().peer_id, auxiliary=1, dialable=1, reachable=behind_nat)
    lines, _ = summarise_run(options or PeerOptions(), charter, findings, hypothetical_peer(gpu_gb, memory_gb=64))
    return lines[-1]


def test_found_join_and_the_page_quote_the_same_for_a_short_run() -> None:
    charter = found(SHORT_RUN)
    rules = Rules.genesis(charter)

    quote = quote_volunteer(charter, SHORT_RUN)

    last_pass_s = (charter.training.fragments - 1) * charter.training.round_seconds
    assert quote.run_s == pytest.approx(6 * 135e6 * 10**9 / 10e12 + last_pass_s, rel=0.01)
    assert f"  {quote.sentence}" in summary.report(charter, SHORT_RUN)[1]
    assert cost_line_of_join(charter, gpu_gb=24) == quote.sentence
    figures = figures_of(Sums(rules.run_id), rules, {}, state="waiting", invite=None, now_s=0)
    assert figures.costs == quote
    assert quote.sentence in render_files(figures)["index.html"].decode()


def test_quote_shows_both_ends_of_its_ranges() -> None:
    traffic = {"traffic_bytes": 950 * 10**9, "max_traffic_bytes": 1400 * 10**9}
    writes = {"written_bytes": 126 * 10**9, "max_written_bytes": 227 * 10**9}

    quote = Quote(run_s=None, disk_bytes=9 * 10**9, **traffic, **writes)

    assert quote.sentence == "A month: power, 950 GB-1.4 TB traffic, 126-227 GB writes, 9.0 GB disk."


def test_upper_end_of_the_quote_has_stops_and_uploads_to_newcomers() -> None:
    charter = found(RunOptions(keeps_training=True), 1e9)
    run_peers = RunPeers(trainers=50, auxiliary=2, dialable=12)

    def quote(peer: PeerInRun) -> Quote:
        return quote_costs(peer, round_s=300, tokens_per_s=1e5, file_bytes=0, disk_bytes=0)

    behind_nat = PeerInRun(charter=charter, run_peers=run_peers, is_dialable=False)
    closed = quote(behind_nat)
    dialable = quote(dataclasses.replace(behind_nat, is_dialable=True))

    state_bytes = behind_nat.run.whole.state_bytes
    assert closed.max_written_bytes >= closed.written_bytes + 30 * behind_nat.stop_written_bytes
    assert closed.max_traffic_bytes >= closed.traffic_bytes + 30 * state_bytes
    # The other 49 trainers get the state from 12 peers, which makes four uploads a day.
    assert dialable.max_traffic_bytes >= dialable.traffic_bytes + 30 * (1 + 4) * state_bytes


def test_upper_end_of_a_short_run_has_a_month_of_rest() -> None:
    peer = PeerInRun(
        charter=found(SHORT_RUN), run_peers=RunPeers(trainers=1, auxiliary=1, dialable=1), is_dialable=False
    )
    costs = {"round_s": 60, "tokens_per_s": 1e5, "file_bytes": 0, "disk_bytes": 0}

    offline = quote_costs(peer, **costs)
    online = quote_costs(peer, **costs, rests_offline=False)

    assert offline.max_traffic_bytes >= offline.traffic_bytes + 1e9
    assert online.max_traffic_bytes == pytest.approx(offline.max_traffic_bytes + 10e9)


def test_a_swarm_that_is_faster_than_planned_lowers_only_the_lower_end() -> None:
    charter = found(SHORT_RUN)
    peer = PeerInRun(charter=charter, run_peers=RunPeers(trainers=1, auxiliary=1, dialable=1), is_dialable=False)
    round_s = charter.training.round_seconds
    planned_tokens_per_s = charter.weights.round_tokens / round_s

    as_planned = quote_costs(peer, round_s=round_s, tokens_per_s=planned_tokens_per_s, file_bytes=0, disk_bytes=0)
    faster = quote_costs(peer, round_s=round_s, tokens_per_s=2 * planned_tokens_per_s, file_bytes=0, disk_bytes=0)

    assert faster.traffic_bytes == pytest.approx(as_planned.traffic_bytes / 2, rel=0.1)
    assert faster.max_traffic_bytes == pytest.approx(as_planned.max_traffic_bytes, rel=0.01)
    assert faster.run_s == pytest.approx(as_planned.run_s, rel=0.01)


def test_lone_cpu_is_not_promised_the_duration_that_was_planned_for_a_gpu() -> None:
    charter = found(RunOptions(tokens=10**10, peers=10))

    assert cost_line_of_join(charter, gpu_gb=0).startswith("A month")


def test_run_that_keeps_training_is_quoted_by_the_month() -> None:
    options = dataclasses.replace(SHORT_RUN, keeps_training=True)

    charter = found(options)

    assert not charter.run.rests_after_plan
    assert quote_volunteer(charter, options).run_s is None


def test_long_run_gets_longer_rounds_with_more_tokens_each() -> None:
    shortest = make_home_run_charter(135e6, RunOptions())

    charter = found(RunOptions())

    factor = charter.training.round_seconds / shortest.training.round_seconds
    assert factor > 2
    assert charter.weights.round_tokens == pytest.approx(factor * shortest.weights.round_tokens, rel=0.01)


@pytest.mark.parametrize(
    ("parameters", "options"),
    [
        pytest.param(135e6, SHORT_RUN, id="few outer steps"),
        pytest.param(135e6, RunOptions(round_seconds=50), id="typed length"),
        pytest.param(135e6, RunOptions(inner_steps=20), id="typed steps"),
        pytest.param(1e6, RunOptions(), id="toy model"),
        pytest.param(1e9, RunOptions(), id="five minutes already"),
    ],
)
def test_other_runs_keep_their_rounds(parameters: float, options: RunOptions) -> None:
    charter = change_charter(found(options, parameters), training={"min_round_tokens": 0})

    assert charter.training == make_home_run_charter(parameters, options).training


@pytest.mark.parametrize(
    ("change", "round_seconds"),
    [
        pytest.param({}, 100, id="the PCs' links set the limit"),
        pytest.param({"server_mbit": 500}, 170, id="a slower server"),
        pytest.param({"server_mbit": 20}, 300, id="a server at home"),
        pytest.param({"peers": 100}, 170, id="more peers for the server"),
        pytest.param({"tflops": 10}, 160, id="slower peers need time for their steps"),
        pytest.param({"peers": 2, "tokens": 2 * 10**10}, 300, id="two peers would gain little"),
        pytest.param({"tokens": 10**13}, 300, id="ample outer steps"),
    ],
)
def test_fast_swarm_gets_rounds_as_short_as_its_servers_carry(change: dict[str, object], round_seconds: float) -> None:
    options = dataclasses.replace(RunOptions(peers=50, tflops=30, tokens=10**11), **change)

    charter = found(options, 1e9)

    assert charter.training.round_seconds == round_seconds
    warnings = "\n".join(summary.hyperparameter_warnings(charter, options))
    assert "need rounds of" not in warnings
    assert ("give --server-mbit" in warnings) == (round_seconds < 300)


@pytest.mark.parametrize("monthly_gb", [20, 100])
def test_budget_is_met_closely_and_its_price_is_named(monthly_gb: float) -> None:
    options = RunOptions(monthly_gb=monthly_gb)

    charter = found(options)

    assert 0.85 * monthly_gb < quote_volunteer(charter, options).traffic_bytes / 1e9 <= monthly_gb
    assert "outer steps cost loss" in budget_warnings(charter, options)[0]


def test_budget_below_the_download_of_the_model_is_refused() -> None:
    with pytest.raises(UsageError, match="raise --monthly-gb"):
        found(RunOptions(monthly_gb=0.1))


def test_plan_of_one_round_is_quoted_with_a_round_for_each_fragment() -> None:
    charter = found(SHORT_RUN)
    charter = change_charter(charter, lr_decay={"tokens": 1}, training={"fragments": 4})

    assert quote_volunteer(charter, SHORT_RUN).run_s == 4 * charter.training.round_seconds


@pytest.mark.parametrize("change", [{"max_rounds": 9}, {"trainer": "python loop.py"}, {"cluster": Path("job")}])
def test_only_the_built_in_trainer_without_a_last_round_rests(tmp_path: Path, change: dict[str, object]) -> None:
    usual = PeerOptions(state=tmp_path)
    options = dataclasses.replace(usual, **change)

    assert node_config(usual, lock_fd=-1).may_rest
    assert not node_config(options, lock_fd=-1).may_rest
    assert cost_line_of_join(found(SHORT_RUN), 24, options).startswith("A month")


def test_slower_machine_is_quoted_more_time_but_hardly_more_traffic() -> None:
    charter = found(SHORT_RUN)
    planned = quote_volunteer(charter, SHORT_RUN)

    slow = quote_volunteer(charter, dataclasses.replace(SHORT_RUN, tflops=2.5))

    assert slow.run_s == pytest.approx(4 * planned.run_s, rel=0.01)
    assert slow.traffic_bytes == pytest.approx(planned.traffic_bytes, rel=0.05)


@pytest.mark.parametrize("change", [{"round_seconds": 50}, {"keeps_training": True}, {"tokens": 10**12}])
def test_typed_rounds_and_those_of_runs_with_a_monthly_quote_are_never_extended(change: dict[str, object]) -> None:
    training = found(dataclasses.replace(SHORT_RUN, **change)).training

    assert training.longest_round_s == training.round_seconds
