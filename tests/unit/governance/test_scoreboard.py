"""Tests of which score reports a node keeps."""

import math
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.events import SharedScore
from swarm.governance.scoreboard import MAX_FRAME_BYTES, MAX_POINTS, MAX_REPORTS_PER_MEMBER, MAX_SCORES, Scoreboard
from swarm.net import wire
from swarm.storage.scoreboard import SCOREBOARD_NAME, read_scoreboard
from tests.legacy_charters import legacy_charter
from tests.scoreboards import shared_loss
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(legacy_charter(genesis=3, members=3))
STATE = b"a state of this chain"
LOSS = shared_loss({0: 3.0, 4: 2.0})


def make_board() -> Scoreboard:
    return Scoreboard(lambda: RUN.rules, lambda _, digest: digest == STATE)


def make_passport(peer: int, member: int = 0, role: passports.Role = "peer") -> bytes:
    peer_id = peer_identity(peer).peer_id
    signed = passports.issue(MEMBER_KEYS[member], RUN.charter, peer_id, "DE", CREATED_S + 99, CREATED_S, role)
    return passports.encode(signed)


def sign(*scores: SharedScore, peer: int = 0, member: int = 0, **changes: object) -> wire.Sealed:
    report = wire.ScoreReport(make_passport(peer, member), 1, LOSS.round, STATE, scores)
    return wire.seal(peer_identity(peer), replace(report, **changes))


@pytest.mark.parametrize(
    ("report", "fault"),
    [
        (sign(shared_loss({0: 3.0, 4: math.nan})), "NaN"),
        (sign(replace(LOSS, interval=(0.0, math.inf))), "NaN"),
        (sign(replace(LOSS, best=1e300)), "larger"),
        (sign(*[LOSS] * 33), "33 scores"),
        (sign(*[LOSS] * 1000), "longer"),
        (sign(replace(LOSS, name="\x1b[2J")), "printable"),
        (sign(replace(LOSS, language="x" * 65)), "printable"),
        (sign(replace(LOSS, kind="other")), "kind"),
        (sign(replace(LOSS, curve=())), "points"),
        (sign(shared_loss({5: 3.0, 4: 2.0})), "order"),
        (sign(LOSS, round=0), "newest score"),
        (sign(LOSS, serial=-1), "serial"),
        (sign(LOSS, passport=b"{"), "passport"),
        (replace(sign(LOSS), author=peer_identity(2).peer_id), "signature"),
    ],
)
def test_malformed_report_is_named_and_spoils_no_other(report: wire.Sealed, fault: str) -> None:
    board = make_board()

    assert fault in board.merge([report, sign(LOSS, peer=1)])
    assert list(board.reports) == [peer_identity(1).peer_id]


@pytest.mark.parametrize(
    "report",
    [
        sign(LOSS, passport=make_passport(1, member=1)),
        sign(LOSS, passport=make_passport(0, role="observer")),
        sign(LOSS, state_digest=b"another"),
    ],
    ids=["borrowed passport", "observer", "another chain"],
)
def test_report_that_does_not_belong_here_is_ignored(report: wire.Sealed) -> None:
    board = make_board()
    board.merge([report])

    assert not board.reports


def test_replayed_report_cannot_undo_a_retraction() -> None:
    board = make_board()
    for report in (sign(LOSS), sign(serial=2, round=0), sign(LOSS)):
        board.merge([report])

    assert not board.scores()


def test_member_with_many_long_reports_crowds_out_nobody() -> None:
    longest = [shared_loss(dict.fromkeys(range(MAX_POINTS), 1.5), name="\U0001f600" * 64)] * MAX_SCORES
    board = make_board()
    honest = sign(LOSS, peer=99, member=1)
    board.merge([*(sign(*longest, peer=peer, round=MAX_POINTS - 1) for peer in range(18)), honest])

    batch = tuple(held.sealed for held in board.newer_than(()))
    assert len(board.reports) == MAX_REPORTS_PER_MEMBER + 1
    assert honest in batch
    assert len(wire.encode(wire.ScoresAre(board.serials, batch))) <= MAX_FRAME_BYTES


def test_damaged_file_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / SCOREBOARD_NAME).write_bytes(b"\x93damaged")

    assert read_scoreboard(tmp_path) == []
