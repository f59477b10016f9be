"""The demo's commands: real ones write its charter, and mocked ones show when a peer joins and when one is killed."""

import io
from pathlib import Path
from unittest.mock import MagicMock, Mock, PropertyMock, patch

import numpy as np
import pytest
from rich.console import Console

from peers.demo.commands import Commands, format_options
from peers.demo.consortium import Consortium
from peers.demo.members import prepare_data
from peers.demo.own_text import read_scored_text
from peers.demo.peer import PilotPeer
from peers.demo.screen import Screen
from peers.demo.settings import Settings, TrainingSetup
from peers.demo.training import PilotError, SharedRounds
from peers.models.model import build
from peers.models.reading import read_as
from swarm import events
from swarm.charter import manifest
from swarm.errors import TapestryError
from tests.long import LONG
from tests.unit.peers.demo.sample_texts import write_region_texts
from tests.unit.peers.demo.unstarted_peers import make_unstarted_peer


def test_options_become_command_line_arguments() -> None:
    options = {"--flag": True, "--no": False, "--none": None, "--zero": 0, "--each": ["a", Path("b")]}
    assert format_options(options) == ["--flag", "--zero", "0", "--each", "a", "--each", "b"]


def test_a_failure_gives_the_commands_own_cause_and_nothing_starts_after_the_end(tmp_path: Path) -> None:
    with Commands() as commands:
        with pytest.raises(TapestryError, match=r"^(?!tapestry).*absent\.key"):
            commands.run("keys", "show", tmp_path / "absent.key")
        running = commands.start("keys", "new", tmp_path / "new.key")
    assert not running.is_running
    with pytest.raises(TapestryError, match="has stopped"):
        commands.start("keys", "new", tmp_path / "late.key")


@LONG
def test_the_charter_masks_across_regions_and_one_tokenizer_serves_all(tmp_path: Path) -> None:
    settings = Settings(rounds=2, out=tmp_path / "out", seed=0, data=write_region_texts(tmp_path / "data"))
    with (
        patch.object(Settings, "setup", PropertyMock(return_value=TrainingSetup(vocabulary=300))),
        Commands() as commands,
    ):
        pilot_data = prepare_data(settings, lambda _: None)
        consortium = Consortium(settings, pilot_data, commands)
    charter = consortium.charter
    assert isinstance(charter.aggregation, manifest.SecureSum)
    assert charter.aggregation.across_regions
    assert not charter.reduce.single_update_may_cross
    assert charter.outer == manifest.Nesterov(lr=1.0, momentum=0.0)

    model = build(charter.model.config_json)
    assert model.config.vocab_size == 300
    reading = read_as(charter.model, model.config, str(consortium.tokenizer))
    for region in pilot_data.regions:
        (language,), size = region.jurisdictions, consortium.bytes_per_token[region.name]
        assert 1.2 < size < 3, "pairs of letters have become tokens"
        bits = reading.text_scorer(read_scored_text(pilot_data.corpus.held_out[language]), 64)(model)
        # A model that knows nothing needs as many bits for a token as its vocabulary has.
        assert bits == pytest.approx(np.log2(300) / size, rel=0.05)


@pytest.mark.parametrize(("counted_from", "killed_after"), [(9, 9), (20, 16)])
def test_kill_waits_for_the_second_peer_but_not_forever(counted_from: int, killed_after: int, tmp_path: Path) -> None:
    members = [make_unstarted_peer(name, name, tmp_path).member for name in ("eu", "asia", "sea")]
    consortium = Mock(members=members, peer_id=str, key=Path, member_key=lambda member: Path(f"member-{member.name}"))
    shown = io.StringIO()
    commands = MagicMock(start=Mock(side_effect=lambda *_, **__: Mock()))
    run = SharedRounds(Settings(rounds=25, out=tmp_path, seed=0), consortium, commands, Screen(Console(file=shown), 25))
    for member in members:
        run._start_peer(member, member.name, "INVITATION", {})
    for number in range(1, 25):
        counted = ("sea-fresh",) if number >= counted_from else ()
        commit = events.RoundCommitted(
            round=number, attempt=1, peers=(), contributors=counted, voters=4, state_digest="", seconds=1.0
        )
        run.peers[0].history.append(Mock(event=commit))
        run._intervene(number)
    joined, steered, killed = shown.getvalue().splitlines()
    assert joined.startswith("round 3: sea starts a second peer")
    assert steered == "round 8: a member types `tapestry run set INVITE --identity member-eu --inner-lr 0.003`"
    assert killed.startswith(f"round {killed_after}: SIGKILL")
    assert ("needs three members" in killed) == (killed_after < counted_from)
    assert [peer.id for peer in run.peers if peer.command.process.kill.called] == ["sea"]
    assert [call.args[0] for call in commands.start.call_args_list] == ["join"] * 4 + ["run"]


def test_spent_privacy_budgets_end_the_demo_once_too_few_members_train(tmp_path: Path) -> None:
    run = SharedRounds(Settings(rounds=25, out=tmp_path, seed=0, privacy="dp"), Mock(), Mock(), Mock())
    eu, _, sea, fresh = run.peers = [make_unstarted_peer(name, name, tmp_path) for name in ("eu", "asia", "sea", "sea")]

    def spend(peer: PilotPeer, number: int) -> None:
        peer.history.append(Mock(event=events.PrivacyBudgetSpent(round=number, epsilon=7.98, budget=8.0)))

    spend(eu, 26)  # after the last round
    spend(sea, 7)  # its member has a second peer
    run._require_budgets()
    spend(fresh, 12)
    with pytest.raises(
        PilotError, match=r"budget is spent for .*sea \(epsilon 7.98 of 8 in round 12\).*fewer --rounds"
    ):
        run._require_budgets()
