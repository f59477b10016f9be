"""Tests that a peer's totals forget the end of a chain that the peer has left."""

from pathlib import Path

from peers.running.totals import Totals
from swarm import events


def test_run_has_not_ended_once_the_peer_follows_another_chain(tmp_path: Path) -> None:
    totals = Totals(tmp_path)
    ended = events.RunEnded(round=9, is_final=True, reason="the run is finished")
    switched = events.ChainSwitched(
        fork_round=2, from_round=9, to_round=3, rounds_lost=7, weight_lost=0, weight_won=0, reason="a restart"
    )

    totals.see(events.Stamped(at=1.0, event=ended))
    assert totals.ended == ended

    totals.see(events.Stamped(at=2.0, event=switched))
    assert totals.ended is None
