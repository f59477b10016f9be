"""A run that began under an earlier release continues with the current code, in real processes and its own folders.

The bootstrap node and three peers are started as their owners would: with the same keys, data and state folders. One of
the peers was killed in the middle of a round, and now keeps its vectors in files. Then a build is rebased onto the
newer Shared Base, and in another copy of the run a peer resumes from its exit bundle.
"""

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarm import events
from swarm.sovereignty.auditing.audit import audit
from tests.compat.released.stored import PEERS, PUBLISHED, WITNESS, StoredRelease, unpack
from tests.long import LONG, lab_after
from tests.processes.commands import run_in_process, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.vector_files import VECTORS_IN_FILES, vector_files

pytestmark = LONG


@pytest.fixture(scope="module", params=PUBLISHED)
def stored(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> StoredRelease:
    return StoredRelease(unpack(request.param, tmp_path_factory.mktemp(request.param)))


@contextmanager
def fleet_of(left: StoredRelease, states: Path) -> Iterator[Fleet]:
    """The bootstrap node of a release's run, and its peers on the state folders in `states`; none runs yet."""
    bootstrap = Bootstrap(left, left.folder / WITNESS)
    fleet = Fleet(left, bootstrap, states)
    try:
        yield fleet
    finally:
        fleet.end()
        bootstrap.kill()


def copied(stored: StoredRelease, into: Path) -> StoredRelease:
    """Copy the files of a release, so that a test may resume from them."""
    return StoredRelease(Path(shutil.copytree(stored.folder, into / stored.folder.name)))


@pytest.fixture(scope="module")
def fleet(stored: StoredRelease, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """The peers of a release's run, which have just committed a round together."""
    left = copied(stored, tmp_path_factory.mktemp("goes-on"))
    with fleet_of(left, left.folder) as fleet:
        fleet.start("state1", "--archive")
        fleet.start("state3", *VECTORS_IN_FILES)
        yield fleet.start_all()


@pytest.mark.parametrize("stored", lab_after(1, PUBLISHED), indirect=True)
def test_peer_resumes_from_its_exit_bundle(stored: StoredRelease, tmp_path: Path) -> None:
    """The peer and the witness alone are a quorum. This runs before `fleet` starts, or the peer would join it."""
    back = tmp_path / "back"
    argv = (stored.folder / "bundle.tapestry", "--run-id", stored.run.id, "--out", back)
    assert run_in_process("exit", "restore", *argv).returncode == 0
    (back / "state").rename(back / "state1")
    last = max(stored.committed("state1"))
    with fleet_of(copied(stored, tmp_path), back) as fleet:
        peer = fleet.start("state1")
        assert peer.wait_for(events.StateReady).round == last
        assert peer.wait_for(events.RoundCommitted).round == last + 1
        assert peer.end(signal.SIGINT) == 0


def test_peers_resume_at_their_rounds_and_agree_on_the_base(fleet: Fleet, stored: StoredRelease) -> None:
    """No peer loses a round, and all reach one chain, whichever of them starts first."""
    committed = stored.committed("state1")
    last = max(committed)
    digests = {number: {digest} for number, digest in committed.items()}
    for name in PEERS:
        peer = fleet[name]
        peer.wait_for_round(last + 2)
        (ready,) = peer.events_of(events.StateReady)
        assert ready.round >= max(stored.committed(name))
        digests.setdefault(ready.round, set()).add(ready.digest)
        for event in peer.events_of(events.RoundCommitted):
            assert event.round > ready.round
            digests.setdefault(event.round, set()).add(event.state_digest)
        assert not peer.events_of(events.FrameRefused)
        assert not peer.events_of(events.LedgerForked)
    assert all(len(each) == 1 for each in digests.values()), digests
    assert vector_files(fleet["state3"])


def test_ledger_continues_from_the_heads_that_the_release_signed(fleet: Fleet, stored: StoredRelease) -> None:
    state = fleet.folder / "state1"
    witness = fleet.folder / "state2"
    entries = stored.expected("audit")["entries"]
    wait_for(
        "a newer head at the witness",
        lambda: audit(state / "ledger.jsonl", [witness], None).witnessed_entries > entries,
    )
    for name in PEERS:  # all at once, or the others would train on while one saves its model
        fleet[name].process.send_signal(signal.SIGINT)
    assert all(fleet[name].end() == 0 for name in PEERS)
    done = run_in_process("audit", "verify", state, "--witness", witness, "--json")
    found = json.loads(done.stdout)
    before = stored.expected("audit")
    assert done.returncode == 0, done.stderr
    assert found["verdict"] == "witnessed", done.stderr
    assert found["peer"] == before["peer"]
    assert found["witnessed_entries"] > before["entries"]


@pytest.mark.parametrize("stored", lab_after(1, PUBLISHED), indirect=True)
def test_build_is_rebased_onto_the_newer_shared_base(fleet: Fleet, stored: StoredRelease, tmp_path: Path) -> None:
    """A build's manifest names its owner's data by absolute paths. The test rewrites them, as the data has moved."""
    fleet["state1"].end(signal.SIGINT)
    record = fleet.folder / "build" / "build.json"
    then = str(Path(json.loads(record.read_text())["data_folder"]).parent)
    record.write_text(record.read_text().replace(then, str(fleet.folder)))
    argv = ("--base", fleet.folder / "state1", "--out", tmp_path / "newer", "--json")
    done = run_in_process("build", "rebase", fleet.folder / "build", *argv)
    assert done.returncode == 0, done.stderr
    made = json.loads(done.stdout)
    assert made["base"]["round"] > made["rebased"]["base"]["round"] == max(stored.committed("state1"))
    assert made["result"] is not None
    assert not made["refused"]
