"""Kills real peers at a few random instants, by running a short form of the lab tests/lab/sigkills.py.

The lab restarts each killed peer, and raises an AssertionError if one does not come back or if two peers commit
different states for a round. `make lab NAME=sigkills` sends many more kills.
"""

from pathlib import Path

from tests.lab import sigkills

KILLS = 3


def test_killed_peers_come_back_and_no_round_has_two_values(tmp_path: Path) -> None:
    figures = sigkills.run(KILLS, seed=4, folder=tmp_path, stand_ins=sigkills.NAMES)

    assert figures["kills"] == KILLS
    assert figures["refused"] == {}, "no peer may refuse a message of another"
