"""The dashboard's view of a made-up run, which must not depend on the order in which events arrive."""

from functools import reduce

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm import events
from swarm.telemetry.facts import KEPT_ROUNDS, Facts, apply
from swarm.telemetry.seen import (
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
NOW_S = BEGAN_AT + 72.0


def _view(told: list[Seen], now_s: float = NOW_S) -> View:
    return view(reduce(apply, told, Facts()), now_s)


def _decided(number: int, digest: str = "") -> RecordSeen:
    participants = tuple(
        Participant(peer=peer, region=region, member=member, tokens=50, weight=1, counted=peer != CYN)
        for peer, (region, member) in SAMPLE_PEERS.items()
    )
    return RecordSeen(
        round=number,
        attempt=2,
        leader=ADA,
        participants=participants,
        votes=(ADA, BOB),
        voters=3,
        state_digest=digest or f"{number:064x}",
    )


def _told(at: float, loss: float | None = 1.5) -> PeerSummary:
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


def _announced(at: float, phase: str) -> Announced:
    return Announced(
        peer=CYN, at=at, region="asia", member="cy", phase=phase, round=4, tokens_per_s=70.0, reach="behind NAT"
    )


def _charter(at: float, *regions: str) -> RunSeen:
    return RunSeen(
        at=at,
        run_id="ab",
        name="r",
        admission="open",
        min_contributors=1,
        parameters=7,
        regions=dict.fromkeys(regions, ("DE",)),
    )


EVERYTHING: list[Seen] = [
    *make_run_events(),
    _charter(BEGAN_AT, "eu", "asia"),
    _charter(BEGAN_AT + 20, "eu", "asia", "africa"),
    _charter(BEGAN_AT + 20, "eu", "asia", "oceania"),
    *(_decided(number) for number in (2, 3)),
    replace(_decided(3, "e" * 64), chain=1),
    ChainSwitch(chain=1, round=2),
    _told(BEGAN_AT + 50),
    _told(BEGAN_AT + 50, loss=1.25),
    _told(BEGAN_AT + 60, loss=None),
    _announced(BEGAN_AT + 71, "ready"),
    _announced(BEGAN_AT + 71, "training"),
    Remark(subject="s", at=BEGAN_AT, text="first"),
    Remark(subject="s", at=BEGAN_AT + 1, text="second"),
]


def test_view_has_the_expected_figures_for_a_whole_run() -> None:
    seen = _view([*make_run_events()])
    assert (seen.head, seen.state_digest) == (SAMPLE_ROUNDS, f"{SAMPLE_ROUNDS:064x}")
    assert [(row.name, row.peers, row.live) for row in seen.regions] == [("asia", 1, 1), ("eu", 2, 2)]
    assert (seen.totals.refused, seen.totals.live, seen.totals.tokens_per_s) == (1, 3, 300.0)
    last = seen.rounds[-1]
    assert (last.committed, last.verified, last.states_differ, last.votes, last.counted) == (
        True,
        False,
        False,
        None,
        3,
    )
    assert (last.seconds, last.reduce_s, last.form_s, last.tokens) == (0.5, 0.2, None, 600)
    # ada and bob give 100 and 200 tokens at losses 2.0 and 2.25.
    assert last.loss == {"asia": pytest.approx(2.5), "eu": pytest.approx((2.0 * 100 + 2.25 * 200) / 300)}
    # Two links inside eu, four across; totals grow by 1,000 bytes a round and link.
    assert all((row.inside_bytes, row.across_bytes) == (2000, 4000) for row in seen.rounds)
    assert (seen.totals.inside_bytes, seen.totals.across_bytes) == (2000 * SAMPLE_ROUNDS, 4000 * SAMPLE_ROUNDS)
    assert [row.isolation for row in seen.peers] == ["confined"] * 3
    assert seen.links.bytes == tuple(
        tuple(0 if source == target else 1000 * SAMPLE_ROUNDS for target in range(3)) for source in range(3)
    )


def test_lost_peers_are_counted_for_the_peer_that_waited() -> None:
    """A loss counts for the peer that waited, by its log or its figures. It does not count against the missing peer."""
    silent = events.PeerLost(round=2, peer=CYN, role="sender", reason="its part did not come within 2.0 s")
    own = events.PeerLost(round=2, peer=ADA, role="member", reason="every peer that could own a chunk has failed")
    observed = [
        *make_run_events(),
        *(LoggedEvent(peer=ADA, at=BEGAN_AT + 20, event=event) for event in (silent, silent, own)),
    ]
    assert {row.peer: row.lost for row in _view(observed).peers} == {ADA: 2, BOB: 0, CYN: 0}
    seen = _view([*observed, _told(BEGAN_AT + 50)])
    assert {row.peer: row.lost for row in seen.peers} == {ADA: 2, BOB: 3, CYN: 0}
    assert seen.totals.lost == 5


def test_verified_record_overrides_the_logs() -> None:
    (row,) = [row for row in _view([*make_run_events(), _decided(3)]).rounds if row.round == 3]
    assert (row.verified, row.votes, row.voters, row.counted, row.attempt, row.tokens) == (True, 2, 3, 2, 2, 150)


def test_amended_charter_replaces_the_earlier_one() -> None:
    observed: list[Seen] = [_charter(NOW_S, "eu", "africa"), _charter(BEGAN_AT, "eu", "asia")]
    assert [row.name for row in _view(observed).regions] == ["africa", "eu"]


def test_bases_that_differ_are_shown() -> None:
    rounds = _view([*make_run_events(), _decided(3, "f" * 64)]).rounds
    assert [row.round for row in rounds if row.states_differ] == [3]


def test_rounds_that_are_made_again_after_a_rollback_do_not_differ() -> None:
    old = next(
        each for each in make_run_events() if isinstance(each.event, events.RoundCommitted) and each.event.round == 3
    )
    back = replace(old, at=NOW_S, event=events.RolledBack(term=1, round=2, undone=SAMPLE_ROUNDS - 2, founders=()))
    new, other = (replace(old, at=NOW_S + 1, event=replace(old.event, state_digest=each * 64)) for each in "ef")
    seen = _view([new, back, *make_run_events()])
    assert (seen.head, seen.state_digest) == (3, "e" * 64)
    assert not any(row.states_differ for row in seen.rounds)
    assert _view([*make_run_events(), back, new, other]).rounds[-1].states_differ


def test_rounds_of_an_abandoned_chain_are_dropped() -> None:
    """Rounds before the fork stay. Those after it are the other chain's, however few they are."""
    old = [_decided(number) for number in range(1, 6)]
    new = [ChainSwitch(chain=1, round=2), replace(_decided(3, "e" * 64), chain=1)]
    rounds = _view([*old, *new]).rounds
    assert [row.round for row in rounds if row.verified] == [1, 2, 3]
    assert rounds[2].state_digest == "e" * 64
    assert not any(row.states_differ for row in rounds)


def test_a_rejected_round_is_told_by_its_record() -> None:
    (row,) = _view([replace(_decided(3), accepting=1.0, rejecting=2.0)]).rounds
    assert (row.verified, row.accepting, row.rejecting) == (True, 1.0, 2.0)


def test_figures_of_a_peer_known_only_from_the_dht_are_unknown_and_not_zero() -> None:
    seen = _view([_announced(NOW_S, "training")])
    assert (seen.head, seen.totals.reporting_peers, [row.reports_figures for row in seen.peers]) == (4, 0, [False])
    assert [(row.inside_bytes, row.across_bytes) for row in seen.regions] == [(None, None)]
    observed = _view([_announced(NOW_S, "training"), _told(NOW_S)])
    assert observed.totals.reporting_peers == 1
    assert [row.reports_figures for row in observed.peers if row.peer == BOB] == [True]


def test_recipients_that_are_not_peers_are_grouped_as_others() -> None:
    links = (("bootstrap", 5), ("an observer", 7), (CYN, 9))
    sent_to = tuple(events.SentTo(peer=peer, region="", bytes=count) for peer, count in links)
    event = events.BytesOut(round=1, by_kind={}, peers=3, sent_to=sent_to, inside_bytes=0, across_bytes=9)
    alone = _view([LoggedEvent(peer=ADA, at=1.0, event=event)], 2.0).links
    assert alone.names == (ADA[-6:], "others")
    assert alone.bytes[0] == (0, 21)
    links = _view([*make_run_events()[:2], LoggedEvent(peer=ADA, at=1.0, event=event), _decided(1)], 2.0).links
    assert links.names[-1] == "others"
    assert sorted(links.bytes[links.names.index(ADA[-6:])]) == [0, 0, 9, 12]


def test_bytes_of_unreported_rounds_are_not_attributed_to_other_rounds() -> None:
    def sent(number: int, total: int) -> LoggedEvent:
        links = (events.SentTo(peer=CYN, region="asia", bytes=total),)
        event = events.BytesOut(round=number, by_kind={}, peers=2, sent_to=links, across_bytes=total)
        return LoggedEvent(peer=ADA, at=float(number), event=event)

    rounds = _view([sent(5, 100), sent(6, 130), sent(9, 300), sent(10, 320)], 11.0).rounds
    assert [row.across_bytes for row in rounds] == [None, 30, None, 20]


def test_peer_without_recent_events_is_silent_and_not_counted_as_live() -> None:
    seen = _view([*make_run_events()], NOW_S + SILENT_AFTER_S + 1)
    assert {row.state for row in seen.peers} == {"silent"}
    assert (seen.totals.live, seen.totals.tokens_per_s) == (0, 0.0)


def test_peer_that_has_left_is_shown_as_stopped_and_not_silent() -> None:
    left = LoggedEvent(peer=ADA, at=NOW_S, event=events.NodeStopped(round=4, saved=""))
    seen = _view([*make_run_events(), left], NOW_S + 10_000)
    assert [row.state for row in seen.peers if row.peer == ADA] == ["stopped"]


def test_privacy_spent_and_bytes_are_read_from_an_old_log_without_border_figures() -> None:
    bytes_only = events.BytesOut(round=1, by_kind={"update": 5}, peers=1)
    observed: list[Seen] = [make_privacy_spent_event(), LoggedEvent(peer=ADA, at=1.0, event=bytes_only)]
    seen = _view(observed, 2.0)
    assert (seen.totals.epsilon, seen.totals.sent_bytes, seen.rounds) == (0.5, 5, ())


def test_byte_totals_restart_from_zero_with_their_node() -> None:
    def sent(number: int, total: int) -> LoggedEvent:
        event = events.BytesOut(
            round=number,
            by_kind={},
            peers=2,
            sent_to=(events.SentTo(peer=CYN, region="asia", bytes=total),),
            across_bytes=total,
        )
        return LoggedEvent(peer=ADA, at=float(number), event=event)

    rounds = _view([sent(1, 100), sent(2, 250), sent(3, 40), sent(4, 50)], 5.0).rounds
    assert [row.across_bytes for row in rounds] == [100, 150, 40, 10]


def test_restart_is_detected_even_if_the_bytes_inside_the_region_have_grown() -> None:
    def sent(number: int, inside: int, across: int) -> LoggedEvent:
        links = (
            events.SentTo(peer=BOB, region="eu", bytes=inside),
            events.SentTo(peer=CYN, region="asia", bytes=across),
        )
        event = events.BytesOut(round=number, by_kind={}, peers=3, sent_to=links, across_bytes=across)
        return LoggedEvent(peer=ADA, at=float(number), event=event)

    rounds = _view([sent(1, 10, 100), sent(2, 20, 30)], 3.0).rounds
    assert [row.across_bytes for row in rounds] == [100, 30]


@settings(max_examples=example_count(60))
@given(order=st.permutations(EVERYTHING))
def test_order_does_not_matter(order: list[Seen]) -> None:
    assert _view(order) == _view(EVERYTHING)


@settings(max_examples=example_count(30))
@given(twice=st.lists(st.sampled_from([seen for seen in EVERYTHING if not isinstance(seen, LoggedEvent)])))
def test_duplicate_observations_do_not_change_the_view(twice: list[Seen]) -> None:
    assert _view([*EVERYTHING, *twice]) == _view(EVERYTHING)


def test_old_rounds_are_forgotten_by_number() -> None:
    numbers = range(1, KEPT_ROUNDS + 20)
    facts = reduce(apply, [_decided(number) for number in reversed(numbers)], Facts())
    assert sorted(facts.rounds) == list(numbers[-KEPT_ROUNDS:])
    one_more = apply(facts, replace(_decided(1), votes=()))
    assert sorted(one_more.rounds) == list(numbers[-KEPT_ROUNDS:])
