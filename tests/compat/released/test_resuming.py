"""Tests that a run that began under an earlier release continues with the current code, in real processes.

The `stored` fixture has the release's files. The peers are named for their state folders: state1 keeps every round
(`--archive`), state2 is an ordinary peer, and state3 was killed in the middle of a round. The bootstrap node is a
witness. All are started as their owners would start them, with the same keys, data and state folders. They need the
built-in trainer, because any other is refused a folder with held-out text.

The tests share one running fleet for each release, and the later ones stop its peers, so their order matters.
"""

import json
import shutil
import signal
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarm import events
from swarm.sovereignty.auditing.audit import audit
from tests.compat.released.stored import PEERS, PUBLISHED, WITNESS, StoredRelease
from tests.long import LONG, lab_after
from tests.processes.commands import run_in_process, run_json, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.vector_files import VECTORS_IN_FILES, vector_files

pytestmark = LONG
ONLY_FIRST_RELEASE_IN_CI = pytest.mark.parametrize("stored", lab_after(1, PUBLISHED), indirect=True)


# From the third release on, CI continues the runs of `test_runs.py` instead.
@pytest.fixture(scope="module", params=lab_after(2, PUBLISHED))
def stored(request: pytest.FixtureRequest, unpacked: Callable[[str], Path]) -> StoredRelease:
    return StoredRelease(unpacked(request.param))


def copy_release(stored: StoredRelease, into: Path) -> StoredRelease:
    """Copy the files of a release, so that running peers may change them."""
    return StoredRelease(Path(shutil.copytree(stored.folder, into / stored.folder.name)))


@contextmanager
def open_fleet(release: StoredRelease, states: Path) -> Iterator[Fleet]:
    """Yield a fleet of a release's peers on the state folders in `states`, and kill its processes afterwards."""
    bootstrap = Bootstrap(release, release.folder / WITNESS)
    fleet = Fleet(release, bootstrap, states)
    try:
        yield fleet
    finally:
        fleet.end()
        bootstrap.kill()


@pytest.fixture(scope="module")
def fleet(stored: StoredRelease, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """The peers of a release's run, which have just committed a round together. state3 keeps its vectors in files."""
    release = copy_release(stored, tmp_path_factory.mktemp("resumed"))
    with open_fleet(release, states=release.folder) as fleet:
        fleet.start("state1", "--archive")
        fleet.start("state3", *VECTORS_IN_FILES)
        yield fleet.start_all()


@ONLY_FIRST_RELEASE_IN_CI
def test_peer_resumes_from_its_exit_bundle(stored: StoredRelease, tmp_path: Path) -> None:
    """The peer and the witness alone are a quorum. This runs before `fleet` starts, or the peer would join that."""
    restored = tmp_path / "restored"
    restore = run_in_process(
        "exit", "restore", stored.folder / "bundle.tapestry", "--run-id", stored.run.id, "--out", restored
    )
    assert restore.returncode == 0
    (restored / "state").rename(restored / "state1")
    last_stored_round = max(stored.committed("state1"))

    with open_fleet(copy_release(stored, tmp_path), states=restored) as fleet:
        peer = fleet.start("state1")

        assert peer.wait_for(events.StateReady).round == last_stored_round
        assert peer.wait_for(events.RoundCommitted).round == last_stored_round + 1
        assert peer.end(signal.SIGINT) == 0


def test_peers_resume_at_their_rounds_and_agree_on_the_base(fleet: Fleet, stored: StoredRelease) -> None:
    stored_digests = stored.committed("state1")
    digests_by_round = defaultdict(set, {number: {digest} for number, digest in stored_digests.items()})

    for name in PEERS:
        peer = fleet[name]
        peer.wait_for_round(max(stored_digests) + 2)
        (ready,) = peer.events_of(events.StateReady)
        assert ready.round >= max(stored.committed(name)), "no peer may lose a round"
        digests_by_round[ready.round].add(ready.digest)
        for event in peer.events_of(events.RoundCommitted):
            assert event.round > ready.round
            digests_by_round[event.round].add(event.state_digest)
        assert not peer.events_of(events.FrameRefused)
        assert not peer.events_of(events.LedgerForked)

    assert all(len(digests) == 1 for digests in digests_by_round.values()), digests_by_round
    assert vector_files(fleet["state3"])


def test_ledger_continues_from_the_heads_that_the_release_signed(fleet: Fleet, stored: StoredRelease) -> None:
    """A head is a signed hash of a ledger, which another peer keeps as its notary."""
    state = fleet.folder / "state1"
    notary = fleet.folder / "state2"
    stored_report = stored.expected("audit")
    wait_for(
        "a newer head at the notary",
        lambda: audit(state / "ledger.jsonl", [notary], None).witnessed_entries > stored_report["entries"],
    )
    for name in PEERS:  # all at once, or the others would train on while one saves its model
        fleet[name].process.send_signal(signal.SIGINT)
    for name in PEERS:
        assert fleet[name].end() == 0

    report = run_json("audit", "verify", state, "--witness", notary)

    assert report["verdict"] == "witnessed"
    assert report["peer"] == stored_report["peer"]
    assert report["witnessed_entries"] > stored_report["entries"]


@ONLY_FIRST_RELEASE_IN_CI
def test_build_is_rebased_onto_the_newer_shared_base(fleet: Fleet, stored: StoredRelease, tmp_path: Path) -> None:
    """A build is a member's private tuning of the Shared Base. Rebasing repeats it on a later round."""
    fleet["state1"].end(signal.SIGINT)
    # The build's manifest names its data by absolute paths, and the data has moved since.
    build = fleet.folder / "build"
    manifest_text = (build / "build.json").read_text()
    original_folder = Path(json.loads(manifest_text)["data_folder"]).parent
    (build / "build.json").write_text(manifest_text.replace(str(original_folder), str(fleet.folder)))

    report = run_json("build", "rebase", build, "--base", fleet.folder / "state1", "--out", tmp_path / "newer")

    old_base_round = report["rebased"]["base"]["round"]
    assert old_base_round == max(stored.committed("state1"))
    assert report["base"]["round"] > old_base_round
    assert report["result"] is not None
    assert not report["refused"]
