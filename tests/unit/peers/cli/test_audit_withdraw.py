"""`tapestry audit withdraw NAME` erases a data set's tokenized copy, and lists the rounds that it has affected.

It reads the peer's state folder, in whose ledger each *session* (one start of the peer) names its data sets. The *last
clean* round is the one before the first affected round, and founders can restart the run from there. Where evidence is
lost, the command assumes the worst.
"""

import asyncio
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from typer.testing import Result

from benchmarks.memory_network import run_virtual
from peers.tools.lineage.unstated import first_unstated_round
from swarm.charter import files
from swarm.charter import restart as restarts
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sovereignty import sessions
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY, read_withdrawn
from swarm.storage.past_rounds import read_trail
from tests.charters import consortium_charter
from tests.command_line import tapestry
from tests.simulation import MEMBER_KEYS, Simulation, peer_identity
from tests.unit.peers.cli.invoking import run_command, run_for_json
from tests.unit.peers.tools.lineage.state_folders import make_data_used, save_first_peers_store, write_state_folder

POLICY_DIGEST = "ab" * 32
# Peers 0 and 3 both belong to the member m0.
REPLACEMENT_PEER = peer_identity(0).peer_id
LOST_PEER = peer_identity(3).peer_id


def withdraw_manuals(state: Path, *options: object, code: int = 0) -> Result:
    return run_command("audit", "withdraw", "manuals", "--state", state, *options, code=code)


def withdrawal_report(state: Path, *options: str, data_set: str = "manuals") -> dict[str, Any]:
    return run_for_json("audit", "withdraw", data_set, "--state", state, *options)


def open_ledger(state: Path) -> Ledger:
    return Ledger(state / LEDGER_NAME, lambda: 0.0)


def begin_session(state: Path, ledger: Ledger, *, data_set: str) -> None:
    data = [make_data_used(data_set, Label.OPEN)]
    sessions.begin_session(state, ledger, policy=POLICY_DIGEST, data=data, isolation="none", owner="m0", at=0.0)


def tokenized_copy(state: Path) -> Path:
    return state.with_suffix(".packed")


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """The state folder of a peer that has trained for two rounds on the data set "manuals"."""
    folder = tmp_path / "state"
    write_state_folder(folder, rounds=2, elements=600)
    tokenized_copy(folder).mkdir()
    (tokenized_copy(folder) / "shard-00000").write_bytes(b"tokens")
    return folder


@pytest.fixture
def replacements_state(tmp_path: Path) -> Path:
    """The folder of a peer that has replaced its member's lost one after round 2, and has trained on "manuals"."""
    state = tmp_path / REPLACEMENT_PEER
    state.mkdir()
    charter = consortium_charter(4, members=3, elements=600)
    files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))

    async def simulate_run() -> None:
        simulation = Simulation(charter)
        await asyncio.gather(simulation.start(1), simulation.start(2), simulation.start(3))
        await simulation.until_round(2)
        simulation.kill(3)
        with open_ledger(state) as ledger:
            begin_session(state, ledger, data_set="manuals")
            await simulation.start(0, policy=ActivePolicy(POLICY_DIGEST, Restrictions()), ledger=ledger)
            await simulation.until_round(6, 0)  # until peer 0 has round 6
            save_first_peers_store(simulation, state, simulation.committed(0))
            await simulation.finish()

    run_virtual(simulate_run())
    return state


def begin_loop_session(state: Path, ledger: Ledger, *, data_sets: tuple[str, ...]) -> None:
    """Record a start of the user's own loop, whose data sets the peer knows only by their names in the policy."""
    data = [replace(make_data_used(name, Label.OPEN), digest="") for name in data_sets]
    sessions.begin_session(state, ledger, policy=POLICY_DIGEST, data=data, isolation="none", owner="m0", at=0.0)


def write_loops_state(folder: Path, *, first_data_sets: tuple[str, ...]) -> Path:
    """Write the folder of a loop that has trained for two rounds, and whose policy has only then named "manuals"."""
    state = folder / REPLACEMENT_PEER
    state.mkdir()
    charter = consortium_charter(3, elements=600)
    files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))

    async def simulate_run() -> None:
        simulation = Simulation(charter)
        with open_ledger(state) as ledger:
            begin_loop_session(state, ledger, data_sets=first_data_sets)
            await simulation.start(0, policy=ActivePolicy(POLICY_DIGEST, Restrictions()), ledger=ledger)
            await asyncio.gather(simulation.start(1), simulation.start(2))
            await simulation.until_round(2, 0)
            save_first_peers_store(simulation, state, 2)
            await simulation.finish()
            begin_loop_session(state, ledger, data_sets=("manuals",))

    run_virtual(simulate_run())
    return state


def test_nothing_is_erased_while_a_peer_trains_that_does_not_stop_by_itself(state: Path) -> None:
    with StateLock(state):  # as a running peer holds it
        result = withdraw_manuals(state, code=1)

    assert not result.stdout
    for advice in ("nothing was erased", "Ctrl+C", "service remove", "the policy"):
        assert advice in result.stderr
    assert tokenized_copy(state).exists()


def test_every_attempt_advises_to_remove_the_files(state: Path) -> None:
    first = withdraw_manuals(state).stdout
    second = withdraw_manuals(state, "--state", state).stdout  # naming the folder twice must not repeat anything

    assert "erased:" in first
    assert "erased:" not in second
    assert not tokenized_copy(state).exists()
    assert not (state / "residual").exists()
    assert len(read_withdrawn(state)) == 1
    for output in (first, second):
        assert output.count("Remove its files from the data folder") == 1
        assert "in rounds 1-2" in output


def test_a_peer_that_runs_without_the_data_set_is_left_alone(state: Path) -> None:
    with open_ledger(state) as ledger:
        begin_session(state, ledger, data_set="other")

    with StateLock(state):
        report = withdrawal_report(state)

    assert report["rounds"] == [1, 2]
    assert report["erased"] == []
    assert report["next"] == []
    assert tokenized_copy(state).exists(), "the peer may be tokenizing its other text there"


def test_rounds_of_a_lost_peer_are_assumed_to_be_affected(replacements_state: Path) -> None:
    report = withdrawal_report(replacements_state)
    assumed = [contribution for contribution in report["contributions"] if contribution["is_assumed"]]
    assumed_rounds = [contribution["round"] for contribution in assumed]
    assert report["missing_peers"] == [LOST_PEER]
    assert report["last_clean"]["round"] == 0
    assert {contribution["peer"] for contribution in assumed} == {LOST_PEER}
    assert assumed_rounds[:2] == [1, 2]
    assert LOST_PEER in report["warnings"][0]
    assert "warning: rounds 1-" in withdraw_manuals(replacements_state).stdout

    # The member can declare that the lost peer never had the data set.
    report = withdrawal_report(replacements_state, "--unaffected", LOST_PEER)
    assert report["last_clean"]["round"] >= 2
    assert not report["missing_peers"]

    # A data set that this folder does not know may have been on the lost peer.
    report = withdrawal_report(replacements_state, data_set="letters")
    assert report["rounds"] == assumed_rounds
    assert any("on record: manuals" in warning for warning in report["warnings"])


@pytest.mark.parametrize("first_data_sets", [(), ("letters",)])
def test_rounds_of_a_loop_are_affected_before_its_policy_names_the_data(
    first_data_sets: tuple[str, ...], tmp_path: Path
) -> None:
    state = write_loops_state(tmp_path, first_data_sets=first_data_sets)

    report = withdrawal_report(state)

    assert report["rounds"] == [1, 2]
    assert "reads its text by itself" in report["warnings"][0]
    assert first_unstated_round(state, stated=(), until=2) == 1


def test_a_loop_is_trusted_from_its_first_start_after_the_withdrawal(tmp_path: Path) -> None:
    state = write_loops_state(tmp_path, first_data_sets=("letters",))
    withdraw_manuals(state)
    (withdrawn,) = read_withdrawn(state)
    with open_ledger(state) as ledger:
        ledger.note(withdrawn.id.encode(), f"{WITHDRAWAL_ENTRY}{withdrawn.id}")  # as a starting node does
        begin_loop_session(state, ledger, data_sets=("letters",))

    trail = read_trail(state)

    assert [trail.follows_withdrawal(session, withdrawn.id) for session in trail.sessions] == [False, False, True]


def test_a_running_loop_must_be_stopped_even_if_its_policy_no_longer_names_the_data(tmp_path: Path) -> None:
    state = write_loops_state(tmp_path, first_data_sets=("manuals",))
    with open_ledger(state) as ledger:
        begin_loop_session(state, ledger, data_sets=("letters",))

    with StateLock(state):  # as a running peer holds it
        refusal = withdraw_manuals(state, code=1)

    assert "stop your own script" in " ".join(refusal.stderr.split())
    assert withdrawal_report(state)["rounds"] == [1, 2]


def test_a_mistyped_name_is_refused_although_a_loop_may_have_read_anything(tmp_path: Path) -> None:
    state = write_loops_state(tmp_path, first_data_sets=())

    result = run_command("audit", "withdraw", "manauls", "--state", state, code=2)

    assert "on record: manuals" in " ".join(result.stderr.split())
    assert not read_withdrawn(state)


def test_the_suggested_restart_names_the_replacement_instead_of_the_lost_peer(
    replacements_state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    suggested_command = withdrawal_report(replacements_state)["restart"]["command"]

    tapestry(*shlex.split(suggested_command.removeprefix("tapestry ")))

    restart = restarts.decode(Path("restart.json").read_bytes()).restart
    member_by_peer = dict(zip(restart.peers, restart.members, strict=True))
    assert restart.round == 0
    assert member_by_peer == {REPLACEMENT_PEER: "m0", peer_identity(1).peer_id: "m1", peer_identity(2).peer_id: "m2"}


def test_rounds_that_a_lost_ledger_had_are_affected(state: Path) -> None:
    (state / LEDGER_NAME).unlink()
    (state / sessions.TRAINED_NAME).unlink()

    report = withdrawal_report(state)

    assert report["rounds"] == [1, 2]
    assert "lost ledger" in report["warnings"][0]


def test_update_newer_than_the_stored_records_causes_a_warning(state: Path) -> None:
    shutil.rmtree(state / "records")

    report = withdrawal_report(state)

    assert report["rounds"] == []
    assert report["last_round"] == 0
    assert "is not on record here" in report["warnings"][0]
