"""A peer shows its progress in few lines, and counts what it has contributed to the run across restarts."""

from pathlib import Path

from peers.running.totals import Contribution, Totals
from swarm import events
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import NODE_STARTED, OTHER_PEER, THIS_PEER, round_committed

TWO_ROUNDS_WITH_FAILURES = [
    NODE_STARTED,
    events.TrainingProgress(round=1, step=1, loss=2.0, tokens=10, tokens_per_s=1.0),
    events.UpdateReady(round=1, tokens=10, steps=1, loss=2.5),
    events.RoundAborted(round=1, attempt=1, reason="the leader is gone"),
    events.RoundAborted(round=1, attempt=2, reason="the leader is gone"),
    round_committed(1, THIS_PEER, OTHER_PEER),
    events.BytesOut(round=1, by_kind={}, peers=2),
    events.Note(text="something for an expert"),
    events.CheckpointFailed(round=1, reason="no \x1b[2Jspace", newest=0),
    events.UpdateReady(round=2, tokens=10, steps=1),
    round_committed(2, THIS_PEER, OTHER_PEER, "a newcomer"),
    events.BytesOut(round=2, by_kind={}, peers=4),  # This also counts the server.
]


def count_one_start(totals: Totals, *, first_round: int) -> None:
    """Feed the events of a peer that contributes 110 tokens to one round, and sends 700 bytes."""
    second_round = first_round + 1
    for event in (
        NODE_STARTED,
        events.UpdateReady(round=first_round, tokens=100, steps=1),
        round_committed(first_round, OTHER_PEER),  # the update is late, and is carried into the next round
        events.UpdateReady(round=second_round, tokens=10, steps=1),
        round_committed(second_round, THIS_PEER, OTHER_PEER),
        # These are running totals.
        events.BytesOut(round=first_round, by_kind={"update": 500}, peers=2),
        events.BytesOut(round=first_round, by_kind={"update": 700}, peers=2),
    ):
        totals.see(events.Stamped(at=0.0, event=event))


def test_contribution_is_counted_once_and_survives_restarts(tmp_path: Path) -> None:
    count_one_start(Totals(tmp_path), first_round=1)
    after_restart = Totals(tmp_path)

    count_one_start(after_restart, first_round=5)

    expected = Contribution(rounds=2, tokens=2 * 110, bytes=2 * 700)
    assert after_restart.contribution == expected
    assert Totals(tmp_path).contribution == expected


def test_records_correct_the_contribution_without_counting_a_round_twice(tmp_path: Path) -> None:
    count_one_start(Totals(tmp_path), first_round=1)
    totals = Totals(tmp_path)
    totals.see(events.Stamped(at=0.0, event=events.CaughtUp(from_round=2, to_round=4, replayed=True)))
    assert totals.may_be_outdated

    totals.correct(up_to_round=6, rounds=3, tokens=300)
    count_one_start(totals, first_round=5)  # The records already had these two rounds.
    count_one_start(totals, first_round=7)

    assert (totals.contribution.rounds, totals.contribution.tokens) == (4, 410)


def test_a_damaged_count_of_the_contribution_starts_from_zero(tmp_path: Path) -> None:
    count_one_start(Totals(tmp_path), first_round=1)

    (tmp_path / "given.json").write_text("torn")

    assert Totals(tmp_path).contribution == Contribution()


def show_two_rounds_and_a_pause(recorded: RecordedScreen) -> None:
    for second, event in enumerate(TWO_ROUNDS_WITH_FAILURES):
        recorded.see(event, at_s=second)
    # The schedule repeats its reason for as long as the pause lasts.
    recorded.screen.show_idle("paused")
    recorded.screen.show_idle("paused")


def test_plain_output_prints_a_line_for_rounds_failures_and_peer_changes(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=False)

    show_two_rounds_and_a_pause(recorded)

    assert recorded.printed.splitlines() == [
        "round 1, attempt 1: the leader is gone; trying again",
        "round 1 committed by 2 peers, 2 contributed, 1.0 s, base , loss 2.500",
        "the checkpoint of round 1 was not saved, that of round 0 stays: no ?[2Jspace",
        "round 2 committed by 3 peers, 3 contributed, 1.0 s, base ",
        "peers in the run: 3, before 2",
        "paused",
    ]


def test_a_terminal_gets_a_line_only_for_the_warning(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=True)

    show_two_rounds_and_a_pause(recorded)

    (line,) = recorded.printed.splitlines()
    assert "was not saved" in line


def test_plain_output_prints_progress_once_a_minute(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=False)

    for second in range(0, 130, 5):
        recorded.see(events.TrainingProgress(round=1, step=1, tokens=second, tokens_per_s=1.0), at_s=second)
    recorded.screen.show_idle("paused")

    assert recorded.printed.splitlines() == [
        "round 1: training, 60 tokens so far; given so far: 0 rounds counted, 0 tokens, 0.0 MB sent",
        "round 1: training, 120 tokens so far; given so far: 0 rounds counted, 0 tokens, 0.0 MB sent",
        "paused",
    ]
