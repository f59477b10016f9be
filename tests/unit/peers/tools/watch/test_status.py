"""Tests that `tapestry watch` and the dashboard count peers truly, and show a stalled run as stalled.

Four members train with one peer each, beside a server. Round 2 has just been committed.
"""

from functools import reduce

import pytest
from msgspec.structs import replace

from peers.tools.watch.app import headline
from peers.tools.watch.overview import Overview, overview
from swarm import events
from swarm.telemetry.facts import KEPT_ROUNDS, Facts, apply
from swarm.telemetry.history import MAX_ROUNDS
from swarm.telemetry.seen import Absence, Announced, LoggedEvent, Participant, RecordSeen, RunSeen, Seen, Vanished
from tests.unit.peers.tools.page.sample_runs import make_figures
from tests.unit.telemetry.sample_run import BEGAN_AT, SAMPLE_PEERS, SAMPLE_ROUNDS, make_run_events

MEMBERS = ("oslo", "nairobi", "recife", "kyoto")
NOW_S = 1000.0
RUN = RunSeen(
    at=0.0, run_id="", name="run", admission="member", min_contributors=3, parameters=1, regions={}, members=MEMBERS
)


def announce(peer: str, phase: str = "training", at: float = NOW_S) -> Announced:
    member = peer if peer in MEMBERS else "oslo"
    return Announced(peer=peer, at=at, region="", member=member, phase=phase, round=2, tokens_per_s=100.0, reach="")


HEALTHY: list[Seen] = [RUN, announce("server", "auxiliary"), *map(announce, MEMBERS)]
KILL_AND_PAUSE: list[Seen] = [Vanished(peer="recife", at=NOW_S + 1), announce("nairobi", "leaving", NOW_S + 1)]


def make_overview(observations: list[Seen], now_s: float = NOW_S + 2) -> Overview:
    return overview(reduce(apply, observations, Facts()), None, now_s)


def read_headline(observations: list[Seen], now_s: float = NOW_S + 2) -> list[str]:
    return headline(make_overview(observations, now_s), "").plain.splitlines()


def test_a_server_is_not_counted_among_the_peers() -> None:
    assert read_headline(HEALTHY) == ["run · round 2 · 4 of 4 peers live · 1 server · 400 tokens/s", "Training"]


def test_a_trainer_that_rests_does_not_become_a_server() -> None:
    totals = make_overview([*HEALTHY, announce("kyoto", "auxiliary", NOW_S + 1)]).totals

    assert (totals.live_trainers, totals.live_servers, totals.tokens_per_s) == (4, 1, 300)


@pytest.mark.parametrize("later", [[], [Vanished(peer="nairobi", at=NOW_S + 2)]], ids=["at once", "after the expiry"])
def test_one_kill_and_one_pause_are_counted_once_each(later: list[Seen]) -> None:
    missed = LoggedEvent(peer="oslo", at=NOW_S, event=events.PeerLost(round=2, peer="recife", role="", reason=""))

    counts, _ = read_headline([*HEALTHY, *KILL_AND_PAUSE, *[missed] * 24, *later])

    assert "2 of 4 peers live · peers lost: 1 · paused or stopped: 1 · 1 server · 200 tokens/s" in counts


def test_a_peer_that_returns_is_no_longer_lost() -> None:
    counts, _ = read_headline([*HEALTHY, *KILL_AND_PAUSE, announce("recife", at=NOW_S + 2)])

    assert "3 of 4 peers live · paused or stopped: 1" in counts


def test_a_peer_is_live_between_the_rare_announcements_of_a_run_with_long_rounds() -> None:
    slow_run = replace(RUN, at=1.0, longest_round_s=300.0)

    assert make_overview([*HEALTHY, slow_run], NOW_S + 62).totals.live_trainers == 4


def test_a_run_with_too_few_members_is_stalled_whatever_the_page_still_says() -> None:
    absence = Absence(at=NOW_S + 1, members=("recife", "nairobi"), pauses=True)
    facts = reduce(apply, [*HEALTHY, *KILL_AND_PAUSE, absence], Facts())

    view = overview(facts, make_figures(peers=0, rounds=2, state="training"), NOW_S + 2)

    assert view.status == ("Stalled", "too few members are online")
    assert view.state == "paused"
    assert view.totals.tokens_per_s == 0
    assert {row.tokens_per_s for row in (*view.peers, *view.regions)} == {0}


def test_a_run_whose_trainers_have_all_left_is_stalled() -> None:
    goodbyes = [announce(member, "leaving", NOW_S + 1) for member in MEMBERS]

    counts, status = read_headline([*HEALTHY, *goodbyes])

    assert "0 of 4 peers live" in counts
    assert status == "Stalled: no peer trains"


@pytest.mark.parametrize(("idle_s", "status"), [(50, "Training"), (300, "Stalled: no round for 5 min")])
def test_a_run_whose_peers_commit_nothing_is_stalled(idle_s: int, status: str) -> None:
    now_s = BEGAN_AT + 44 + idle_s
    signs_of_life = [LoggedEvent(peer=peer, at=now_s, event=events.Note(text="")) for peer in SAMPLE_PEERS]

    assert read_headline([*make_run_events(), *signs_of_life], now_s)[1] == status


def test_one_peers_log_counts_the_others_of_its_last_round() -> None:
    own_log = [logged for logged in make_run_events() if logged.peer == "12D3KooWada"]
    participants = tuple(
        Participant(peer=peer, region=region, member=member, tokens=1, weight=1, counted=True, tokens_per_s=100.0)
        for peer, (region, member) in SAMPLE_PEERS.items()
    )
    record = RecordSeen(
        round=SAMPLE_ROUNDS, attempt=1, leader="", participants=participants, votes=(), voters=3, state_digest=""
    )
    awaited = events.MembersAwaited(absent=("cy",), invited=(), proposals=(), pauses=False)
    cy_is_absent = LoggedEvent(peer="12D3KooWada", at=BEGAN_AT + 50, event=awaited)

    assert "3 of 3 peers live · 300 tokens/s" in read_headline([*own_log, record], BEGAN_AT + 50)[0]
    assert "2 of 3 peers live · 200 tokens/s" in read_headline([*own_log, record, cy_is_absent], BEGAN_AT + 50)[0]


def test_members_keep_their_order_whoever_is_online() -> None:
    assert make_overview([RUN, announce("kyoto")]).members == MEMBERS


def test_each_members_loss_curve_covers_a_run_that_is_longer_than_the_table_of_rounds() -> None:
    rounds = KEPT_ROUNDS + 60

    view = make_overview([*make_run_events(rounds)], BEGAN_AT + 10 * rounds)

    assert [curve.member for curve in view.losses] == ["ada", "bo", "cy"]
    for curve in view.losses:
        numbers = [number for number, _ in curve.points]
        assert (numbers[:3], numbers[-1]) == ([1, 4, 8], rounds)
        assert len(numbers) <= len(view.rounds) + MAX_ROUNDS


@pytest.mark.parametrize(("member", "is_warned"), [("open", False), ("ada", True)])
def test_only_a_members_log_warns_of_a_single_voter(member: str, is_warned: bool) -> None:
    start = make_run_events()[0]
    start = replace(start, event=replace(start.event, member=member))
    one_voter = replace(start, event=events.VotersChanged(round=1, voters=("server",)))

    remarks = make_overview([start, one_voter], BEGAN_AT).remarks

    assert any("only one peer votes" in remark for remark in remarks) == is_warned
