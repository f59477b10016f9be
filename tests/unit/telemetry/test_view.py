"""The dashboard's *view* of a run, which must not depend on the order in which observations arrive.

An *observation* (`Seen`) is an event from a peer's log, a verified commit record, a peer's summary of itself, its
announcement in the DHT, or the charter. `apply` folds observations into facts, and `view` turns those into tables.

In the sample run, Ada and Bob are in the region eu, and Cyn is in asia. Traffic is *inside* a region or *across* a
border.
"""

from collections.abc import Sequence
from functools import reduce

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm import events
from swarm.telemetry.facts import KEPT_ROUNDS, Facts, apply
from swarm.telemetry.seen import (
    Absence,
    Announced,
    ChainSwitch,
    LoggedEvent,
    Participant,
    PeerSummary,
    Recipient,
    RecordSeen,
    Remark,
    RoundFigures,
    RunSeen,
    Seen,
    Vanished,
)
from swarm.telemetry.view import SILENT_AFTER_S, View, view
from tests.long import example_count
from tests.unit.telemetry.sample_run import (
    BEGAN_AT,
    SAMPLE_PEERS,
    SAMPLE_ROUNDS,
    make_privacy_spent_event,
    make_run_events,
)

ADA, BOB, CYN = SAMPLE_PEERS
ADAS_SHORT_NAME = ADA[-6:]
NOW_S = BEGAN_AT + 72.0
RUN_EVENTS = make_run_events()
OTHER_DIGEST = "e" * 64
THIRD_DIGEST = "f" * 64


def make_view(observations: Sequence[Seen], now_s: float = NOW_S) -> View:
    return view(reduce(apply, observations, Facts()), now_s)


def make_record(round_number: int, state_digest: str | None = None) -> RecordSeen:
    """Return a record of a second attempt, in which Ada and Bob voted and were counted with 50 tokens each.

    By default, its digest is the same as in the sample run's logs.
    """
    participants = tuple(
        Participant(peer=peer, region=region, member=member, tokens=50, weight=1, counted=peer != CYN)
        for peer, (region, member) in SAMPLE_PEERS.items()
    )
    return RecordSeen(
        round=round_number,
        attempt=2,
        leader=ADA,
        participants=participants,
        votes=(ADA, BOB),
        voters=3,
        state_digest=state_digest or f"{round_number:064x}",
    )


def make_bobs_summary(at: float, loss: float | None = 1.5) -> PeerSummary:
    return PeerSummary(
        peer=BOB,
        at=at,
        round=3,
        isolation="namespaces",
        reach="direct",
        tokens_per_s=55.0,
        loss=loss,
        bytes_by_kind={"update": 9},
        refused=2,
        denied=1,
        aborted=0,
        lost=3,
        epsilon=0.25,
        delta=1e-6,
        rounds={3: RoundFigures(at=at, committed=True, seconds=0.7, loss=loss, tokens=7)},
        links=(Recipient(peer=CYN, region="asia", bytes=9),),
    )


def make_cyns_announcement(at: float, phase: str) -> Announced:
    return Announced(
        peer=CYN, at=at, region="asia", member="cy", phase=phase, round=4, tokens_per_s=70.0, reach="behind NAT"
    )


def make_charter_seen(at: float, regions: list[str]) -> RunSeen:
    return RunSeen(
        at=at,
        run_id="ab",
        name="r",
        admission="open",
        min_contributors=1,
        parameters=7,
        regions=dict.fromkeys(regions, ("DE",)),
    )


def make_adas_traffic(round_number: int, *, total_across: int, total_inside: int | None = None) -> LoggedEvent:
    """Return Ada's report of all bytes that she has sent to Cyn (across) and Bob (inside) since she started."""
    links = [events.SentTo(peer=CYN, region="asia", bytes=total_across)]
    if total_inside is not None:
        links.insert(0, events.SentTo(peer=BOB, region="eu", bytes=total_inside))
    event = events.BytesOut(
        round=round_number, by_kind={}, peers=len(links) + 1, sent_to=tuple(links), across_bytes=total_across
    )
    return LoggedEvent(peer=ADA, at=float(round_number), event=event)


# Observations of every type, several of which contradict each other at the very same time.
ALL_OBSERVATIONS: list[Seen] = [
    *RUN_EVENTS,
    make_charter_seen(BEGAN_AT, ["eu", "asia"]),
    make_charter_seen(BEGAN_AT + 20, ["eu", "asia", "africa"]),
    make_charter_seen(BEGAN_AT + 20, ["eu", "asia", "oceania"]),
    make_record(2),
    make_record(3),
    replace(make_record(3, OTHER_DIGEST), chain=1),
    ChainSwitch(chain=1, round=2),
    make_bobs_summary(BEGAN_AT + 50),
    make_bobs_summary(BEGAN_AT + 50, loss=1.25),
    make_bobs_summary(BEGAN_AT + 60, loss=None),
    make_cyns_announcement(BEGAN_AT + 71, "ready"),
    make_cyns_announcement(BEGAN_AT + 71, "training"),
    Vanished(peer=BOB, at=BEGAN_AT + 40),
    Vanished(peer=BOB, at=BEGAN_AT + 70),
    Absence(at=BEGAN_AT + 70, members=("bo",), pauses=True),
    Remark(subject="s", at=BEGAN_AT, text="first"),
    Remark(subject="s", at=BEGAN_AT + 1, text="second"),
]


def test_view_shows_the_head_the_regions_and_the_peers() -> None:
    dashboard = make_view(RUN_EVENTS)

    assert dashboard.head == SAMPLE_ROUNDS
    assert dashboard.state_digest == f"{SAMPLE_ROUNDS:064x}"
    assert [(row.name, row.peers, row.live) for row in dashboard.regions] == [("asia", 1, 1), ("eu", 2, 2)]
    assert [row.isolation for row in dashboard.peers] == ["confined"] * 3
    assert dashboard.totals.refused == 1
    assert dashboard.totals.live == 3
    assert dashboard.totals.tokens_per_s == 3 * 100.0


def test_round_known_only_from_logs_is_committed_but_not_verified() -> None:
    last_round = make_view(RUN_EVENTS).rounds[-1]

    assert last_round.committed
    assert not last_round.verified
    assert not last_round.states_differ
    assert last_round.votes is None
    assert last_round.counted == 3
    assert last_round.seconds == 0.5
    assert last_round.reduce_s == 0.2
    assert last_round.form_s is None
    assert last_round.tokens == 100 + 200 + 300


def test_loss_of_a_region_is_weighted_by_tokens() -> None:
    last_round = make_view(RUN_EVENTS).rounds[-1]

    # Ada and Bob have trained on 100 and 200 tokens, at losses of 2.0 and 2.25.
    assert last_round.loss == pytest.approx({"asia": 2.5, "eu": (2.0 * 100 + 2.25 * 200) / 300})


def test_traffic_is_shown_by_round_in_total_and_by_link() -> None:
    """Each of the six links carries 1,000 bytes a round. Two are inside eu, and four cross the border."""
    dashboard = make_view(RUN_EVENTS)

    assert [row.inside_bytes for row in dashboard.rounds] == [2000] * SAMPLE_ROUNDS
    assert [row.across_bytes for row in dashboard.rounds] == [4000] * SAMPLE_ROUNDS
    assert dashboard.totals.inside_bytes == 2000 * SAMPLE_ROUNDS
    assert dashboard.totals.across_bytes == 4000 * SAMPLE_ROUNDS
    per_link = 1000 * SAMPLE_ROUNDS
    assert dashboard.links.bytes == ((0, per_link, per_link), (per_link, 0, per_link), (per_link, per_link, 0))


def test_lost_peers_are_counted_for_the_peer_that_waited() -> None:
    """The count comes from that peer's log or summary. The peer that went missing is not blamed."""
    lost_cyn = events.PeerLost(round=2, peer=CYN, role="sender", reason="its part did not come within 2.0 s")
    lost_herself = events.PeerLost(
        round=2, peer=ADA, role="member", reason="every peer that could own a chunk has failed"
    )
    adas_log = [LoggedEvent(peer=ADA, at=BEGAN_AT + 20, event=event) for event in (lost_cyn, lost_cyn, lost_herself)]

    from_logs = make_view([*RUN_EVENTS, *adas_log])
    with_summary = make_view([*RUN_EVENTS, *adas_log, make_bobs_summary(BEGAN_AT + 50)])

    assert {row.peer: row.lost for row in from_logs.peers} == {ADA: 2, BOB: 0, CYN: 0}
    assert {row.peer: row.lost for row in with_summary.peers} == {ADA: 2, BOB: 3, CYN: 0}
    assert with_summary.totals.lost == 5


def test_verified_record_overrides_the_logs() -> None:
    dashboard = make_view([*RUN_EVENTS, make_record(3)])

    (third_round,) = [row for row in dashboard.rounds if row.round == 3]
    assert third_round.verified
    assert third_round.votes == 2
    assert third_round.voters == 3
    assert third_round.counted == 2
    assert third_round.attempt == 2
    assert third_round.tokens == 3 * 50


def test_amended_charter_replaces_the_earlier_one() -> None:
    original = make_charter_seen(BEGAN_AT, ["eu", "asia"])
    amended = make_charter_seen(NOW_S, ["eu", "africa"])

    dashboard = make_view([amended, original])

    assert [row.name for row in dashboard.regions] == ["africa", "eu"]


def test_bases_that_differ_are_shown() -> None:
    dashboard = make_view([*RUN_EVENTS, make_record(3, OTHER_DIGEST)])

    assert [row.round for row in dashboard.rounds if row.states_differ] == [3]


def test_rounds_that_are_made_again_after_a_rollback_do_not_differ() -> None:
    commits = [logged.event for logged in RUN_EVENTS if isinstance(logged.event, events.RoundCommitted)]
    third_commit = next(commit for commit in commits if commit.round == 3)
    back_to_round_2 = events.RolledBack(term=1, round=2, undone=SAMPLE_ROUNDS - 2, founders=())
    rollback = LoggedEvent(peer=ADA, at=NOW_S, event=back_to_round_2)
    new_commit = LoggedEvent(peer=ADA, at=NOW_S + 1, event=replace(third_commit, state_digest=OTHER_DIGEST))

    dashboard = make_view([new_commit, rollback, *RUN_EVENTS])

    assert dashboard.head == 3
    assert dashboard.state_digest == OTHER_DIGEST
    assert not any(row.states_differ for row in dashboard.rounds)

    # Two different commits after the rollback still conflict.
    conflicting_commit = replace(new_commit, event=replace(third_commit, state_digest=THIRD_DIGEST))
    assert make_view([*RUN_EVENTS, rollback, new_commit, conflicting_commit]).rounds[-1].states_differ


def test_rounds_of_an_abandoned_chain_are_dropped() -> None:
    """Rounds before the fork stay. Those after it are the other chain's, however few they are."""
    old_chain = [make_record(round_number) for round_number in range(1, 6)]
    new_chain = [ChainSwitch(chain=1, round=2), replace(make_record(3, OTHER_DIGEST), chain=1)]

    rounds = make_view([*old_chain, *new_chain]).rounds

    assert [(row.round, row.verified) for row in rounds] == [(1, True), (2, True), (3, True)]
    assert rounds[2].state_digest == OTHER_DIGEST
    assert not any(row.states_differ for row in rounds)


def test_rejected_round_shows_the_weights_for_and_against_it() -> None:
    (row,) = make_view([replace(make_record(3), accepting=1.0, rejecting=2.0)]).rounds

    assert row.verified
    assert row.accepting == 1.0
    assert row.rejecting == 2.0


def test_figures_of_a_peer_known_only_from_the_dht_are_unknown_and_not_zero() -> None:
    announcement = make_cyns_announcement(NOW_S, "training")

    dashboard = make_view([announcement])

    (peer_row,) = dashboard.peers
    (region_row,) = dashboard.regions
    assert dashboard.head == announcement.round
    assert dashboard.totals.reporting_peers == 0
    assert not peer_row.reports_figures
    assert region_row.inside_bytes is None
    assert region_row.across_bytes is None


def test_peer_that_sends_a_summary_counts_as_reporting() -> None:
    dashboard = make_view([make_cyns_announcement(NOW_S, "training"), make_bobs_summary(NOW_S)])

    assert dashboard.totals.reporting_peers == 1
    assert {row.peer: row.reports_figures for row in dashboard.peers} == {BOB: True, CYN: False}


def test_recipients_that_are_not_peers_are_grouped_as_others() -> None:
    sent_to = (
        events.SentTo(peer="bootstrap", region="", bytes=5),
        events.SentTo(peer="an observer", region="", bytes=7),
        events.SentTo(peer=CYN, region="", bytes=9),
    )
    bytes_out = events.BytesOut(round=1, by_kind={}, peers=3, sent_to=sent_to, inside_bytes=0, across_bytes=9)
    adas_traffic = LoggedEvent(peer=ADA, at=1.0, event=bytes_out)

    links = make_view([adas_traffic], now_s=2.0).links
    assert links.names == (ADAS_SHORT_NAME, "others")
    assert links.bytes[0] == (0, 5 + 7 + 9)

    # Once a record shows that Cyn is a peer, she gets a column of her own.
    adas_start = RUN_EVENTS[:2]
    links = make_view([*adas_start, adas_traffic, make_record(1)], now_s=2.0).links
    adas_row = links.bytes[links.names.index(ADAS_SHORT_NAME)]
    assert links.names[-1] == "others"
    assert sorted(adas_row) == [0, 0, 9, 5 + 7]


def test_bytes_of_unreported_rounds_are_not_attributed_to_other_rounds() -> None:
    totals_by_round = {5: 100, 6: 130, 9: 300, 10: 320}
    reports = [make_adas_traffic(number, total_across=total) for number, total in totals_by_round.items()]

    rounds = make_view(reports, now_s=11.0).rounds

    assert [row.across_bytes for row in rounds] == [None, 130 - 100, None, 320 - 300]


def test_byte_totals_restart_from_zero_with_their_node() -> None:
    totals_by_round = {1: 100, 2: 250, 3: 40, 4: 50}
    reports = [make_adas_traffic(number, total_across=total) for number, total in totals_by_round.items()]

    rounds = make_view(reports, now_s=5.0).rounds

    assert [row.across_bytes for row in rounds] == [100, 250 - 100, 40, 50 - 40]


def test_restart_is_detected_even_if_the_bytes_inside_the_region_have_grown() -> None:
    before_restart = make_adas_traffic(1, total_inside=10, total_across=100)
    after_restart = make_adas_traffic(2, total_inside=20, total_across=30)

    rounds = make_view([before_restart, after_restart], now_s=3.0).rounds

    assert [row.across_bytes for row in rounds] == [100, 30]


def test_peer_without_recent_events_is_silent_and_not_counted_as_live() -> None:
    dashboard = make_view(RUN_EVENTS, now_s=NOW_S + SILENT_AFTER_S + 1)

    assert {row.state for row in dashboard.peers} == {"silent"}
    assert dashboard.totals.live == 0
    assert dashboard.totals.tokens_per_s == 0.0


def test_peer_that_has_left_is_shown_as_stopped_and_not_silent() -> None:
    ada_stops = LoggedEvent(peer=ADA, at=NOW_S, event=events.NodeStopped(round=4, saved=""))

    dashboard = make_view([*RUN_EVENTS, ada_stops], now_s=NOW_S + 10_000)

    assert [row.state for row in dashboard.peers if row.peer == ADA] == ["stopped"]


def test_privacy_spent_and_bytes_are_read_from_an_old_log_without_border_figures() -> None:
    old_traffic = LoggedEvent(peer=ADA, at=1.0, event=events.BytesOut(round=1, by_kind={"update": 5}, peers=1))

    dashboard = make_view([make_privacy_spent_event(), old_traffic], now_s=2.0)

    assert dashboard.totals.epsilon == 0.5
    assert dashboard.totals.sent_bytes == 5
    assert dashboard.rounds == ()


@settings(max_examples=example_count(60))
@given(shuffled=st.permutations(ALL_OBSERVATIONS))
def test_order_does_not_matter(shuffled: list[Seen]) -> None:
    assert make_view(shuffled) == make_view(ALL_OBSERVATIONS)


# Events in a log are counted, and each is read only once. All other observations may arrive again.
REPEATABLE_OBSERVATIONS = [observation for observation in ALL_OBSERVATIONS if not isinstance(observation, LoggedEvent)]


@settings(max_examples=example_count(30))
@given(duplicates=st.lists(st.sampled_from(REPEATABLE_OBSERVATIONS)))
def test_duplicate_observations_do_not_change_the_view(duplicates: list[Seen]) -> None:
    assert make_view([*ALL_OBSERVATIONS, *duplicates]) == make_view(ALL_OBSERVATIONS)


def test_old_rounds_are_forgotten_by_number_and_not_by_arrival() -> None:
    round_numbers = list(range(1, KEPT_ROUNDS + 20))
    newest_first = [make_record(round_number) for round_number in reversed(round_numbers)]

    facts = reduce(apply, newest_first, Facts())
    assert sorted(facts.rounds) == round_numbers[-KEPT_ROUNDS:]

    facts = apply(facts, replace(make_record(1), votes=()))
    assert sorted(facts.rounds) == round_numbers[-KEPT_ROUNDS:]


def test_mean_held_out_loss_does_not_jump_when_members_score_different_rounds() -> None:
    logged = [
        (ADA, events.HeldOutLoss(round=1, loss=2.0)),
        (BOB, events.HeldOutLoss(round=1, loss=6.0)),
        (ADA, events.HeldOutLoss(round=2, loss=1.0)),
        (BOB, events.UpdateReady(round=2, tokens=1, loss=6.0, steps=1)),
    ]
    facts = reduce(apply, (LoggedEvent(peer=peer, at=NOW_S, event=event) for peer, event in logged), Facts())

    assert [row.held_out for row in view(facts, NOW_S).rounds] == [4.0, 3.5]
