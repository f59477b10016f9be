"""Acceptance test of withdrawing a data set: the report names the last clean base, and the run restarts from it.

A member trains on manuals, then also on letters, and then withdraws the letters. Each of these is a *session* of its
peer. `tapestry audit withdraw` reads the peer's state folder, and reports which rounds the letters have affected.
"""

import json
import shlex
import shutil
from pathlib import Path

import pytest

from swarm import events
from swarm.charter import files
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.sovereignty import sessions
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.sessions import TRAINED_NAME
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import replace_file
from swarm.storage.tensors import safetensors_parts
from tests.charters import consortium_charter
from tests.command_line import tapestry
from tests.simulated.swarm_helpers import contributors_by_chunk, id_of, in_virtual_time, start_peers, wait_until
from tests.simulation import MEMBER_KEYS, Simulation

POLICY_DIGEST = "ab" * 32
FOUNDER_KEY = MEMBER_KEYS[0]
MEMBER_PEER_ID = id_of(0)
"""It also names the state folder, from which the report takes the id if the folder has no signed ledger head."""
MANUALS = "manuals"
LETTERS = "letters"


def describe_data_set(name: str) -> DataUsed:
    return DataUsed(
        name=name,
        label=Label.OPEN,
        residency="DE",
        licence="CC0-1.0",
        uses=(Use.SHARED_BASE,),
        privacy=Privacy.LICENCE,
        digest=f"digest of {name}",
    )


class MemberPeer:
    """Peer 0 of a simulated swarm, with a real state folder for its charter, ledger and log of sessions."""

    def __init__(self, sim: Simulation, state: Path) -> None:
        self._sim = sim
        self.state = state
        state.mkdir()
        files.write(state / "charter.toml", sign_charter(SignedCharter(charter=sim.charter), FOUNDER_KEY))
        self._ledger: Ledger | None = None

    async def start_session(self, *data_sets: str) -> sessions.SessionStart:
        """Start the peer on these data sets, after stopping it if it runs."""
        if self._ledger is not None:
            self._sim.kill(0)
            self._ledger.close()
        self._ledger = Ledger(self.state / LEDGER_NAME, lambda: 0.0)
        session = sessions.begin_session(
            self.state,
            self._ledger,
            policy=POLICY_DIGEST,
            data=[describe_data_set(name) for name in data_sets],
            isolation="none",
            owner="m0",
            at=0.0,
        )
        await self._sim.start(0, policy=ActivePolicy(POLICY_DIGEST, Restrictions()), ledger=self._ledger)
        return session

    def write_simulated_disk(self, folder: Path) -> None:
        """Write the peer's records, results and checkpoints as files, as a real peer stores them."""
        store = self._sim.peers[0].store
        for name in ("records", "snapshots", "results"):
            (folder / name).mkdir(parents=True)
        for number in range(1, self._sim.committed(0) + 1):
            record = store.load_record(number)
            assert record is not None
            replace_file(folder / "records" / f"{number:09d}", [record])
        for (number, digest), results in store._results.items():
            replace_file(folder / "results" / f"{number:09d}-{digest.hex()[:32]}", [results])
        for number in store.snapshots():
            vectors = store.load_snapshot(number)
            assert vectors is not None
            tensors = {"base": vectors[0]} | {f"outer.{index}": vector for index, vector in enumerate(vectors[1:])}
            replace_file(folder / "snapshots" / f"{number:09d}", safetensors_parts(tensors))

    def close(self) -> None:
        if self._ledger is not None:
            self._ledger.close()


@in_virtual_time
async def test_withdrawal_impact_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr("swarm.storage.store.KEPT_SNAPSHOTS", 99)  # as `tapestry peer --checkpoints 99` does
    sim = Simulation(consortium_charter(3))
    member = MemberPeer(sim, tmp_path / MEMBER_PEER_ID)
    request.addfinalizer(member.close)

    # The report names the rounds that counted the letters, and all rounds that build on them.
    rounds_with_letters = await train_on_letters_for_a_while(sim, member)
    member.write_simulated_disk(member.state)
    report = report_withdrawal(member.state)
    check_report(report, rounds_with_letters, head=sim.committed(0))

    # The command in the report takes the run back to the last clean base.
    await restart_run(sim, sign_suggested_restart(report, tmp_path))
    await check_run_continues_from_clean_base(sim, report)
    await sim.finish()
    member.close()

    # A report on the new chain finds nothing left to do.
    later_state = tmp_path / "later" / MEMBER_PEER_ID
    later_state.mkdir(parents=True)
    for name in (LEDGER_NAME, TRAINED_NAME, "charter.toml"):
        shutil.copy(member.state / name, later_state)
    member.write_simulated_disk(later_state)
    later_report = report_withdrawal(later_state)
    assert not later_report["rounds"]
    assert not later_report["affected"]
    assert later_report["restart"] is None

    # An unknown name is refused, and a log of sessions that has been edited is noticed.
    assert "on record: letters, manuals" in tapestry("audit", "withdraw", "diaries", "--state", member.state, code=2)
    check_removed_session_is_noticed(member.state)


async def train_on_letters_for_a_while(sim: Simulation, member: MemberPeer) -> list[int]:
    """Play the member's three sessions, and return the rounds that counted an update of the second."""
    session = await member.start_session(MANUALS)
    assert not session.withdrawn
    await start_peers(sim, (1, 2))
    await sim.until_round(2)

    last_before_letters = sim.committed(0)
    session = await member.start_session(MANUALS, LETTERS)
    assert not session.withdrawn
    await sim.until_round(last_before_letters + 4)

    last_with_letters = sim.committed(0)
    session = await member.start_session(MANUALS)
    assert session.withdrawn == (LETTERS,)
    await sim.until_round(last_with_letters + 3)

    second_session = range(last_before_letters + 1, last_with_letters + 1)
    return [round_number for round_number in second_session if has_counted_member(sim, round_number)]


def has_counted_member(sim: Simulation, round_number: int) -> bool:
    return any(MEMBER_PEER_ID in contributors for contributors in contributors_by_chunk(sim.decided(0, round_number)))


def report_withdrawal(state: Path) -> dict:
    return json.loads(tapestry("audit", "withdraw", LETTERS, "--state", state, "--json"))


def check_report(report: dict, rounds_with_letters: list[int], head: int) -> None:
    last_clean_round = rounds_with_letters[0] - 1
    affected_rounds = list(range(last_clean_round + 1, head + 1))
    # The scenario has clean rounds before those with letters, and later rounds that only build on them.
    assert last_clean_round >= 1
    assert len(rounds_with_letters) >= 2
    assert rounds_with_letters[-1] < head

    assert not report["faults"]
    assert report["rounds"] == rounds_with_letters
    assert all(contribution["peer"] == MEMBER_PEER_ID for contribution in report["contributions"])
    assert [affected["round"] for affected in report["affected"]] == affected_rounds
    assert report["last_clean"]["round"] == last_clean_round
    assert report["restart"]["round"] == last_clean_round
    assert len(report["holders"]) == 3, "all peers hold an affected base"
    assert len(report["artefacts"]) == 1
    # The names of stored files begin with their round, in nine digits.
    assert {Path(path).name[:9] for path in report["copies"]} == {f"{number:09d}" for number in affected_rounds}


def sign_suggested_restart(report: dict, folder: Path) -> bytes:
    """Run the command that the report suggests, let the founder sign the restart, and return its file."""
    expected_start = "tapestry charter restart new restart.json "
    command = report["restart"]["command"]
    assert command.startswith(expected_start)
    restart = folder / "restart.json"
    tapestry("charter", "restart", "new", restart, *shlex.split(command.removeprefix(expected_start)))

    key = folder / "founder.key"
    FOUNDER_KEY.save(key)
    charter = Path(report["restart"]["state"]) / "charter.toml"
    tapestry("charter", "restart", "sign", restart, "--charter", charter, "--identity", key)
    return restart.read_bytes()


async def restart_run(sim: Simulation, restart: bytes) -> None:
    """Give the restart to one peer, and wait until all have applied it."""
    engine = sim.peers[1].engine
    assert engine is not None
    engine.restart((restart,))
    await wait_until(lambda: all(peer.events_of(events.Restarted) for peer in sim.peers.values()), within_s=600)


async def check_run_continues_from_clean_base(sim: Simulation, report: dict) -> None:
    last_clean_round = report["last_clean"]["round"]
    affected_records = {affected["record"] for affected in report["affected"]}

    await sim.until_round(last_clean_round + 4)

    for number in sim.peers:
        assert sim.committed(number) >= last_clean_round + 4
        assert sim.decided(number, last_clean_round + 1).value.base_digest.hex() == report["last_clean"]["state"]
        for round_number in range(last_clean_round + 1, sim.committed(number) + 1):
            assert sim.decided(number, round_number).digest.hex() not in affected_records


def check_removed_session_is_noticed(state: Path) -> None:
    """Remove the second session from the log. The report notices it, because the ledger has that line's digest."""
    log = state / TRAINED_NAME
    first, _second, third = log.read_text().splitlines()
    log.write_text(f"{first}\n{third}\n")

    output = tapestry("audit", "withdraw", MANUALS, "--state", state)

    assert "failed check" in output
    assert "is gone" in output
