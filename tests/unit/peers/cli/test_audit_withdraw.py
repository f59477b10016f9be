"""`tapestry audit withdraw` beside a running peer, on the second attempt, and after records were lost."""

import asyncio
import json
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from benchmarks.memory_network import run_virtual
from peers.cli.app import app
from swarm.charter import files
from swarm.charter import restart as restarts
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sovereignty import sessions
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from tests.simulation import MEMBER_KEYS, Simulation, make_charter, peer_identity
from tests.unit.peers.tools.lineage.state_folders import make_data_used, save_first_peers_store, write_state_folder

POLICY = "ab" * 32
CURRENT, LOST = peer_identity(0).peer_id, peer_identity(3).peer_id
"""Two peers of member m0."""


def withdraw(state: Path, *more: str, name: str = "manuals") -> Any:
    return CliRunner().invoke(app, ["audit", "withdraw", name, "--state", str(state), *more])


def report(state: Path, *more: str, name: str = "manuals") -> dict[str, Any]:
    result = withdraw(state, "--json", *more, name=name)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def begin_session(state: Path, ledger: Ledger, name: str) -> None:
    data = [make_data_used(name, Label.OPEN)]
    sessions.begin_session(state, ledger, policy=POLICY, data=data, isolation="none", owner="m0", at=0.0)


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A folder with two rounds on "manuals", and a packed shard beside it."""
    write_state_folder(tmp_path / "state", rounds=2, elements=600)
    (tmp_path / "state.packed").mkdir()
    (tmp_path / "state.packed/shard-00000").write_bytes(b"tokens")
    return tmp_path / "state"


@pytest.fixture
def rejoined(tmp_path: Path) -> Path:
    """The folder of a peer that has replaced its member's lost one after round 2, and has trained on "manuals"."""
    state = tmp_path / CURRENT
    charter = make_charter(4, members=3, elements=600)
    state.mkdir()
    files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))

    async def main() -> None:
        sim = Simulation(charter)
        await asyncio.gather(*map(sim.start, (1, 2, 3)))
        await sim.until_round(2)
        sim.kill(3)
        with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
            begin_session(state, ledger, "manuals")
            await sim.start(0, policy=ActivePolicy(POLICY, Restrictions()), ledger=ledger)
            await sim.until_round(6, 0)
            save_first_peers_store(sim, state, sim.committed(0))
            await sim.finish()

    run_virtual(main())
    return state


def test_nothing_is_erased_while_the_peer_trains(state: Path) -> None:
    with StateLock(state):
        refused = withdraw(state)
    assert refused.exit_code == 1
    assert not refused.stdout
    assert all(step in refused.stderr for step in ("nothing was erased", "Ctrl+C", "service remove", "the policy"))
    assert state.with_suffix(".packed").exists()


def test_every_attempt_warns_that_the_unchanged_policy_trains_again(state: Path) -> None:
    first = withdraw(state).stdout
    second = withdraw(state, "--state", str(state)).stdout
    assert "erased:" in first
    assert "erased:" not in second
    assert not state.with_suffix(".packed").exists()
    for text in (first, second):
        assert text.count("Otherwise it trains on the text again") == 1
        assert "in rounds 1-2" in text


def test_a_peer_that_runs_without_the_data_set_is_left_alone(state: Path) -> None:
    with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
        begin_session(state, ledger, "other")
    with StateLock(state):
        found = report(state)
    assert (found["rounds"], found["erased"], found["next"]) == ([1, 2], [], [])
    assert state.with_suffix(".packed").exists(), "it may be packing its other text"


def test_rounds_of_a_lost_peer_are_affected(rejoined: Path) -> None:
    found = report(rejoined)
    assert found["missing_peers"] == [LOST]
    assert found["last_clean"]["round"] == 0
    assumed = [each for each in found["contributions"] if each["is_assumed"]]
    assert {each["peer"] for each in assumed} == {LOST}
    assert [each["round"] for each in assumed][:2] == [1, 2]
    assert LOST in found["warnings"][0]
    assert "warning: rounds 1-" in withdraw(rejoined).stdout

    cleared = report(rejoined, "--unaffected", LOST)
    assert cleared["last_clean"]["round"] >= 2
    assert not cleared["missing_peers"]

    only_on_the_lost_peer = report(rejoined, name="letters")
    assert only_on_the_lost_peer["rounds"] == [each["round"] for each in assumed]
    assert any("on record: manuals" in warning for warning in only_on_the_lost_peer["warnings"])


def test_the_restart_names_the_replacement_instead_of_the_lost_peer(
    rejoined: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    made = CliRunner().invoke(app, shlex.split(report(rejoined)["restart"]["command"])[1:])
    assert made.exit_code == 0, made.output
    restart = restarts.decode(Path("restart.json").read_bytes()).restart
    expected = {peer_identity(number).peer_id: f"m{number}" for number in range(3)}
    assert restart.round == 0
    assert dict(zip(restart.peers, restart.members, strict=True)) == expected


def test_rounds_that_a_lost_ledger_had_are_affected(state: Path) -> None:
    for name in (LEDGER_NAME, sessions.TRAINED_NAME):
        (state / name).unlink()
    found = report(state)
    assert found["rounds"] == [1, 2]
    assert "lost ledger" in found["warnings"][0]


def test_update_newer_than_the_stored_records_causes_a_warning(state: Path) -> None:
    shutil.rmtree(state / "records")
    found = report(state)
    assert (found["rounds"], found["last_round"]) == ([], 0)
    assert "is not on record here" in found["warnings"][0]
