"""Tests how the demo drives its run with `tapestry` commands. The source calls that run the "pilot".

Real commands found the run. Mocked ones show when the demo intervenes: it starts a second peer for one member, lowers
the learning rate, and kills that member's first peer.
"""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any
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
from tests.unit.peers.cli.invoking import run_for_json
from tests.unit.peers.demo.sample_texts import write_region_texts
from tests.unit.peers.demo.unstarted_peers import make_unstarted_peer

ROUNDS = 25


def test_options_become_command_line_arguments() -> None:
    options = {"--flag": True, "--no": False, "--none": None, "--zero": 0, "--each": ["a", Path("b")]}

    assert format_options(options) == ["--flag", "--zero", "0", "--each", "a", "--each", "b"]


def test_a_failure_gives_the_commands_own_cause(tmp_path: Path) -> None:
    with Commands() as commands, pytest.raises(TapestryError, match=r"absent\.key") as caught:
        commands.run("keys", "show", tmp_path / "absent.key")

    assert not str(caught.value).startswith("tapestry"), "the demo adds that prefix itself"


def test_leaving_the_context_stops_commands_and_lets_no_more_start(tmp_path: Path) -> None:
    with Commands() as commands:
        command = commands.start("keys", "new", tmp_path / "new.key")

    assert not command.is_running
    with pytest.raises(TapestryError, match="has stopped"):
        commands.start("keys", "new", tmp_path / "late.key")


class CommandsFoundingInProcess(Commands):
    """Runs `tapestry found` in this process, which has imported torch already."""

    def run(self, *args: object, wrapper: Sequence[str] = ()) -> dict[str, Any]:
        return run_for_json(*args) if args[0] == "found" else super().run(*args, wrapper=wrapper)


@LONG
def test_the_charter_masks_across_regions_and_one_tokenizer_serves_all(tmp_path: Path) -> None:
    vocabulary_size = 300
    settings = Settings(rounds=2, out=tmp_path / "out", seed=0, data=write_region_texts(tmp_path / "data"))
    with (
        patch.object(Settings, "setup", PropertyMock(return_value=TrainingSetup(vocabulary=vocabulary_size))),
        CommandsFoundingInProcess() as commands,
    ):
        pilot_data = prepare_data(settings, lambda _: None)
        consortium = Consortium(settings, pilot_data, commands)

    # Updates cross borders only inside a masked sum, and the outer step takes their plain mean.
    charter = consortium.charter
    assert isinstance(charter.aggregation, manifest.SecureSum)
    assert charter.aggregation.across_regions
    assert not charter.reduce.single_update_may_cross
    assert charter.outer == manifest.Nesterov(lr=1.0, momentum=0.0)

    # The run's tokenizer suits the text of every region.
    untrained_model = build(charter.model.config_json)
    assert untrained_model.config.vocab_size == vocabulary_size
    text_reader = read_as(charter.model, untrained_model.config, str(consortium.tokenizer))
    for region in pilot_data.regions:
        bytes_per_token = consortium.bytes_per_token[region.name]
        assert 1.2 < bytes_per_token < 3, "pairs of letters have become tokens"

        (language,) = region.jurisdictions
        score = text_reader.text_scorer(read_scored_text(pilot_data.corpus.held_out[language]), window=64)
        # A model that knows nothing finds all tokens equally likely.
        bits_per_token = np.log2(vocabulary_size)
        assert score(untrained_model) == pytest.approx(bits_per_token / bytes_per_token, rel=0.05)


def commit_round(run: SharedRounds, number: int, contributors: tuple[str, ...]) -> None:
    """Let the demo see that a round was committed, and react to it."""
    event = events.RoundCommitted(
        round=number, attempt=1, peers=(), contributors=contributors, voters=4, state_digest="", seconds=1.0
    )
    run.peers[0].history.append(Mock(event=event))
    run._intervene(number)


@pytest.mark.parametrize(
    ("first_contribution", "kill_round", "is_sum_short_of_a_member"),
    [
        pytest.param(9, 9, False, id="killed as soon as the second peer contributes"),
        pytest.param(20, 16, True, id="killed at the deadline if the second peer is late"),
    ],
)
def test_kill_waits_for_the_second_peer_but_not_forever(
    first_contribution: int, kill_round: int, is_sum_short_of_a_member: bool, tmp_path: Path
) -> None:
    members = [make_unstarted_peer(name, name, tmp_path).member for name in ("eu", "asia", "sea")]
    # With this mock, a peer's id is its name. The second peer of the member "sea" is named "sea-fresh".
    consortium = Mock(members=members, peer_id=str, key=Path, member_key=lambda member: Path(f"member-{member.name}"))
    commands = MagicMock()
    commands.start.side_effect = lambda *_, **__: Mock()
    output = io.StringIO()
    screen = Screen(Console(file=output), ROUNDS)
    run = SharedRounds(Settings(rounds=ROUNDS, out=tmp_path, seed=0), consortium, commands, screen)
    for member in members:
        run._start_peer(member, member.name, "INVITATION", {})

    for number in range(1, ROUNDS):
        commit_round(run, number, contributors=("sea-fresh",) if number >= first_contribution else ())

    join_line, rate_line, kill_line = output.getvalue().splitlines()
    assert join_line.startswith("round 3: sea starts a second peer")
    assert rate_line == "round 8: a member types `tapestry run set INVITE --identity member-eu --inner-lr 0.003`"
    assert kill_line.startswith(f"round {kill_round}: SIGKILL")
    assert ("needs three members" in kill_line) == is_sum_short_of_a_member
    assert [peer.id for peer in run.peers if peer.command.process.kill.called] == ["sea"]
    assert [call.args[0] for call in commands.start.call_args_list] == ["join", "join", "join", "join", "run"]


def spend_privacy_budget(peer: PilotPeer, in_round: int) -> None:
    peer.history.append(Mock(event=events.PrivacyBudgetSpent(round=in_round, epsilon=7.98, budget=8.0)))


def test_spent_privacy_budgets_end_the_demo_once_too_few_members_train(tmp_path: Path) -> None:
    run = SharedRounds(Settings(rounds=ROUNDS, out=tmp_path, seed=0, privacy="dp"), Mock(), Mock(), Mock())
    run.peers = [make_unstarted_peer(name, name, tmp_path) for name in ("eu", "asia", "sea", "sea")]
    eu_peer, _, first_sea_peer, second_sea_peer = run.peers

    # Neither of these matters: one comes after the last round, and the other's member has a second peer.
    spend_privacy_budget(eu_peer, in_round=ROUNDS + 1)
    spend_privacy_budget(first_sea_peer, in_round=7)
    run._require_budgets()

    spend_privacy_budget(second_sea_peer, in_round=12)
    message = r"budget is spent for .*sea \(epsilon 7.98 of 8 in round 12\).*fewer --rounds"
    with pytest.raises(PilotError, match=message):
        run._require_budgets()
