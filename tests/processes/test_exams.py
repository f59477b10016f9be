"""Tests that a real peer scores its private exam and evaluation text, and that its node learns nothing else of them."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm import events
from tests.long import LAB
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import EVALUATION_TABLE, TRAINING, Credentials
from tests.unit.peers.training.scored_data import make_questions, write_json_lines

SECRET = "zeppelin"
ROUNDS = 5
DP_LINES = 'privacy = "dp"\n[dp]\nepsilon = 50.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n'
TWO_RANKS = ("--device", "cpu", "--devices", 2, "--split", "parts")


@LAB
@pytest.mark.parametrize(
    ("policy_lines", "options"), [("", ()), (DP_LINES, ()), ("", TWO_RANKS)], ids=["plain", "dp", "sharded"]
)
def test_peer_scores_private_data(policy_lines: str, options: tuple[object, ...], tmp_path: Path) -> None:
    credentials = Credentials(tmp_path / "credentials", training=replace(TRAINING, batch_size=2), genesis=("ada",))
    data = credentials.of("ada").data
    policy = data / "policy.toml"
    policy.write_text(policy.read_text() + policy_lines + EVALUATION_TABLE)
    questions = [question | {"passage": SECRET} for question in make_questions(20)]
    exam = write_json_lines(data / f"held/{SECRET}.jsonl", questions)
    write_json_lines(data / f"held/{SECRET}-notes.jsonl", [{"text": f"{SECRET} bad cafe {n}"} for n in range(9)])

    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    fleet = Fleet(credentials, bootstrap, tmp_path)
    try:
        peer = fleet.start("ada", "--exam", exam, "--exam-every", 2, "--max-rounds", ROUNDS, *options)
        assert peer.end() == 0, peer.output
    finally:
        fleet.end()
        bootstrap.kill()

    scores = [score for score in peer.events_of(events.BaseScored) if score.dataset == "law"]
    assert [score.round for score in scores if score.kind == "exam"] == [0, 2, 4, ROUNDS]
    last_loss = [score for score in scores if score.kind == "loss"][-1]
    assert (last_loss.start_round, last_loss.round, last_loss.examples) == (0, ROUNDS, 9)
    assert SECRET not in repr(peer.events_of(events.Event))
