"""A few SIGKILLs of real processes at random instants; `make lab NAME=sigkills` sends more."""

from pathlib import Path

from tests.lab.sigkills import NAMES, run


def test_killed_peers_come_back_and_no_round_has_two_values(tmp_path: Path) -> None:
    figures = run(3, seed=4, folder=tmp_path, stand_ins=NAMES)
    assert figures["kills"] == 3
    assert figures["refused"] == {}
