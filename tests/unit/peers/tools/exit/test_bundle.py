"""Tests how `tapestry exit` writes a *bundle*, the tar file that a member takes home when it leaves a run.

A bundle holds the peer's state folder with its ledger and the signed Shared Base, after a signed manifest of all files.
`write_bundle` verifies what it has written, and returns a report. `test_verify.py` tests that verification itself.
The fixtures are the `state_folder` of a peer after two rounds, its `bundle`, and a `state_copy` that may be changed.
"""

import asyncio
import json
import shutil
import signal
import stat
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from peers.provenance.dsse import read_statement
from peers.provenance.statement import Lineage
from peers.tools.exit.check import BundleReport
from peers.tools.exit.contents import state_pieces
from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.sign import sign_state
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.errors import LineageError, PassportError, StateError, TapestryError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.sovereignty import statements
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.sessions import read_sessions
from swarm.storage.resume import resume
from swarm.storage.store import DiskStore
from tests.charters import open_charter
from tests.command_line import tapestry
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.peers.tools.exit.bundles import BUNDLE_ROUNDS, BUNDLE_TIME_S, read_run
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, SECRET_NAME, write_policy, write_state_folder
from tests.unit.peers.tools.lineage.statements import flip_bit

WRONG_USAGE = 2
NO_EXTRAS = Extras()
ACCESS_BY_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def make_bundle(
    state: Path, out: Path, extras: Extras = NO_EXTRAS, report: Callable[[str], None] = lambda _: None
) -> BundleReport:
    return write_bundle(state, out, OWN_IDENTITY, extras, at=0.0, report=report)


def read_bundled(bundle: Path, name: str) -> bytes:
    with tarfile.open(bundle) as tar:
        file = tar.extractfile(name)
        assert file is not None
        return file.read()


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


def test_the_same_state_gives_the_same_bytes_and_stays_unchanged(
    state_folder: Path, bundle: Path, tmp_path: Path
) -> None:
    second_bundle = tmp_path / "again.tar"

    write_bundle(state_folder, second_bundle, OWN_IDENTITY, NO_EXTRAS, at=BUNDLE_TIME_S)

    assert second_bundle.read_bytes() == bundle.read_bytes()
    assert not (state_folder / "shared-base").exists(), "the signed model is only in the bundle"


def test_any_tar_opens_a_bundle_which_has_a_guide_and_no_private_files(bundle: Path, run_id: str) -> None:
    with tarfile.open(bundle) as tar:
        names = tar.getnames()
        guide_file = tar.extractfile("HOW_TO_RESTORE.md")
        assert guide_file is not None
        guide = guide_file.read().decode()

    assert f"--run-id {run_id}" in guide
    assert names[0] == "manifest.dsse.json"
    assert "state/ledger.jsonl" in names
    assert "keys.json" in names
    for private_name in ("residual", "identity", "events"):
        assert not any(private_name in name for name in names)


@pytest.mark.parametrize(
    ("name", "offset", "message"),
    [
        ("records/000000002", -60, "round 2"),
        ("ledger.jsonl", 30, "ledger"),
        ("trained.jsonl", 20, "trained.jsonl: the session at entry 0"),
    ],
)
def test_damaged_state_folder_makes_no_bundle(
    name: str, offset: int, message: str, state_copy: Path, tmp_path: Path
) -> None:
    flip_bit(state_copy / name, offset)

    with pytest.raises(TapestryError, match=message):
        make_bundle(state_copy, tmp_path / "out.tar")

    assert not (tmp_path / "out.tar").exists()


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_interrupted_exit_leaves_no_partial_file(
    signal_number: signal.Signals, state_folder: Path, key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_the_final_check(*_: object) -> None:
        assert (tmp_path / ".out.tar.new" / "bundle").exists(), "there is a partial file to remove"
        signal.raise_signal(signal_number)

    monkeypatch.setattr("peers.tools.exit.write.check_bundle", interrupt_the_final_check)

    error = tapestry("exit", state_folder, "--out", tmp_path / "out.tar", "--identity", key, code=1)

    assert error == "tapestry: interrupted\n"
    assert list(tmp_path.iterdir()) == [key]


def test_leftovers_of_a_killed_exit_are_removed_by_the_next(state_folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.tar"
    leftover = tmp_path / ".out.tar.new" / "state"
    leftover.mkdir(parents=True)
    (leftover / "charter.toml").write_text("half")

    make_bundle(state_folder, out)

    assert list(tmp_path.iterdir()) == [out]


def test_second_writer_of_the_same_bundle_is_refused(state_folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.tar"

    def try_to_write_meanwhile(_progress: str) -> None:
        with pytest.raises(StateError, match="another `tapestry exit` is writing"):
            make_bundle(state_folder, out)

    make_bundle(state_folder, out, report=try_to_write_meanwhile)

    assert list(tmp_path.iterdir()) == [out]


def test_progress_is_reported_and_records_are_verified_once(state_folder: Path, tmp_path: Path) -> None:
    progress: list[str] = []

    make_bundle(state_folder, tmp_path / "out.tar", report=progress.append)

    assert [line for line in progress if "records" in line] == [
        "verifying the records of all rounds: 1 of 2",
        "verifying the records of all rounds: 2 of 2",
    ]
    assert progress[-1].startswith("checking the bundle")


def test_a_failed_final_check_is_not_retried(
    state_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_the_check(*_: object) -> None:
        raise LineageError("the bundle is invalid")

    monkeypatch.setattr("peers.tools.exit.write.check_bundle", fail_the_check)
    progress: list[str] = []

    with pytest.raises(LineageError, match="the bundle is invalid"):
        make_bundle(state_folder, tmp_path / "out.tar", report=progress.append)

    assert progress.count("copying the state folder") == 1


def test_a_restored_folder_is_one_a_peer_starts_from(
    state_folder: Path, bundle: Path, run_id: str, tmp_path: Path
) -> None:
    restore_command = ("exit", "restore", bundle, "--run-id", run_id, "--out", tmp_path / "restored")

    tapestry(*restore_command)

    restored_state = tmp_path / "restored" / "state"
    warnings: list[str] = []
    head = asyncio.run(resume(read_run(state_folder), DiskStore(restored_state), warnings.append))
    assert head is not None
    assert head.round == BUNDLE_ROUNDS
    assert warnings == []

    audit = json.loads(tapestry("audit", "verify", restored_state, "--json"))
    assert audit["verdict"] == "self-consistent, unwitnessed"
    assert audit["own_heads"] == 1
    assert SECRET_NAME in (restored_state / "trained.jsonl").read_text(), "the member keeps its data sets' names"

    tapestry(*restore_command, code=WRONG_USAGE)  # An existing folder is not overwritten.


def test_a_running_peer_is_copied_up_to_its_last_whole_line(state_copy: Path, tmp_path: Path) -> None:
    ledger = state_copy / "ledger.jsonl"
    whole_lines_bytes = ledger.stat().st_size
    with ledger.open("ab") as file:
        file.write(b'{"n":12,"at":0,"pe')
    (state_copy / "snapshots" / "000000002.7.new").write_bytes(b"half a checkpoint")

    files = {file.name: file for file in state_pieces(state_copy)}

    assert files["state/ledger.jsonl"].size_bytes == whole_lines_bytes
    assert "state/snapshots/000000002.7.new" not in files
    assert make_bundle(state_copy, tmp_path / "bundle.tar").round == BUNDLE_ROUNDS


def test_a_volunteer_without_a_checkpoint_still_leaves_with_its_evidence(tmp_path: Path) -> None:
    state = tmp_path / "state"
    write_state_folder(state, rounds=BUNDLE_ROUNDS, charter=open_charter(3, elements=600))
    shutil.rmtree(state / "snapshots")
    shutil.rmtree(state / "results")

    report = make_bundle(state, tmp_path / "bundle.tar")
    restored = tmp_path / "restored"
    output = tapestry("exit", "restore", tmp_path / "bundle.tar", "--run-id", report.run_id, "--out", restored)

    assert not report.has_shared_base
    assert report.records == BUNDLE_ROUNDS
    assert (restored / "state/ledger.jsonl").read_bytes() == (state / "ledger.jsonl").read_bytes()
    assert "lacks the Shared Base" in output
    assert "lacks the Shared Base" in (restored / "HOW_TO_RESTORE.md").read_text(encoding="utf-8")


def test_missing_checkpoints_are_a_fault_where_every_peer_saves_them(state_copy: Path, tmp_path: Path) -> None:
    shutil.rmtree(state_copy / "snapshots")

    with pytest.raises(LineageError, match="checkpoint"):
        make_bundle(state_copy, tmp_path / "bundle.tar")


def test_private_key_is_included_only_on_request(
    state_folder: Path, bundle: Path, run_id: str, key: Path, tmp_path: Path
) -> None:
    bundle_with_key = tmp_path / "with.tar"

    tapestry("exit", state_folder, "--identity", key, "--out", bundle_with_key, "--with-private-key")

    report = json.loads(tapestry("exit", "verify", bundle_with_key, "--run-id", run_id, "--json"))
    assert report["has_private_key"]
    tapestry("exit", "restore", bundle_with_key, "--run-id", run_id, "--out", tmp_path / "restored")
    restored_key = tmp_path / "restored" / "state" / "identity.key"
    assert restored_key.read_bytes() == key.read_bytes()
    assert not restored_key.stat().st_mode & ACCESS_BY_OTHERS
    assert key.read_bytes() not in bundle.read_bytes()


@pytest.fixture
def stored_policy(state_copy: Path) -> Path:
    """The state folder's copy of the one data policy that its peer has trained under."""
    (path,) = (state_copy / "policies").iterdir()
    return path


def test_the_policy_of_a_session_is_stored_privately_under_its_digest(state_copy: Path, stored_policy: Path) -> None:
    (session,) = read_sessions(state_copy)

    assert stored_policy.stem == session.policy
    assert not stored_policy.stat().st_mode & ACCESS_BY_OTHERS


def test_a_changed_policy_makes_no_bundle(state_copy: Path, stored_policy: Path, tmp_path: Path) -> None:
    stored_policy.write_text(stored_policy.read_text().replace('residency = "DE"', 'residency = "FR"'))

    with pytest.raises(LineageError, match="is not the policy that its name says"):
        make_bundle(state_copy, tmp_path / "out.tar")


def test_a_missing_policy_is_reported(state_copy: Path, stored_policy: Path, tmp_path: Path) -> None:
    stored_policy.unlink()

    report = make_bundle(state_copy, tmp_path / "out.tar")

    assert report.policies == 0
    assert report.policies_missing == 1
    assert "1 missing" in report.text


def test_a_missing_policy_can_be_given_and_only_that_one_counts(
    state_copy: Path, stored_policy: Path, tmp_path: Path
) -> None:
    used_policy = write_policy(tmp_path / "used.toml")
    unused_policy = write_policy(tmp_path / "unused.toml", stored_policy.read_text().replace("CC0-1.0", "MIT"))
    stored_policy.unlink()

    report = make_bundle(state_copy, tmp_path / "out.tar", Extras(policies=(used_policy, used_policy, unused_policy)))

    assert report.policies == 1
    assert report.policies_missing == 0


def write_passport(path: Path, state: Path, holder: PeerId) -> Path:
    charter = read_run(state).charter
    passport = passports.issue(MEMBER_KEYS[0], charter, holder, "DE", expires_s=CREATED_S + 1000, now_s=CREATED_S)
    write_document(path, passports.encode(passport), PassportError)
    return path


def test_the_peers_own_passport_is_included(state_folder: Path, bundle: Path, tmp_path: Path) -> None:
    passport = write_passport(tmp_path / "own.passport", state_folder, holder=OWN_IDENTITY.peer_id)
    with tarfile.open(bundle) as tar:
        files_without_passport = len(tar.getnames()) - 1  # The manifest does not count itself.

    report = make_bundle(state_folder, tmp_path / "out.tar", Extras(passport=passport))

    assert report.files == files_without_passport + 1


def test_the_state_folders_passport_is_included_without_being_named(state_copy: Path, tmp_path: Path) -> None:
    passport = write_passport(state_copy / PASSPORT_NAME, state_copy, holder=OWN_IDENTITY.peer_id)

    report = make_bundle(state_copy, tmp_path / "out.tar")

    assert read_bundled(tmp_path / "out.tar", "passport.json") == passport.read_bytes()
    assert "no passport" not in report.text


def test_a_bundle_says_that_it_lacks_the_key_and_a_usable_passport(state_copy: Path, tmp_path: Path) -> None:
    write_passport(state_copy / PASSPORT_NAME, state_copy, holder=peer_identity(1).peer_id)

    report = make_bundle(state_copy, tmp_path / "out.tar")

    guide = read_bundled(tmp_path / "out.tar", "HOW_TO_RESTORE.md").decode()
    for text in (report.text, guide):
        assert "no private key" in text
        assert "no passport" in text
    assert "It is complete" not in guide


def test_passport_of_another_peer_is_refused(state_folder: Path, tmp_path: Path) -> None:
    passport = write_passport(tmp_path / "other.passport", state_folder, holder=peer_identity(1).peer_id)

    with pytest.raises(LineageError, match=r"passport\.json is no passport of this peer: wrong_peer"):
        make_bundle(state_folder, tmp_path / "out.tar", Extras(passport=passport))

    assert not (tmp_path / "out.tar").exists()


SIGNING_TIME_S = 1.0
STATEMENT = "shared-base/statement.dsse.json"


def read_lineage(state: Path) -> Lineage:
    """Return what the signed statement of a state folder's Shared Base says."""
    _, statement = read_statement(state / STATEMENT)
    return statement.predicate


def read_lineage_from_new_bundle(state: Path, folder: Path) -> Lineage:
    write_bundle(state, folder / "out.tar", OWN_IDENTITY, NO_EXTRAS, at=BUNDLE_TIME_S)
    with tarfile.open(folder / "out.tar") as tar:
        tar.extract(f"state/{STATEMENT}", folder / "unpacked", filter="data")
    return read_lineage(folder / "unpacked" / "state")


def test_an_outdated_signed_base_is_replaced_by_that_of_the_last_round(state_copy: Path, tmp_path: Path) -> None:
    # Sign the base of round 1, by hiding the files of round 2 for a moment.
    round_2_files = [state_copy / "records" / "000000002", *(state_copy / "results").glob("000000002-*")]
    for path in round_2_files:
        path.rename(tmp_path / path.name)
    sign_state(state_copy, OWN_IDENTITY, tier=Tier.CONSORTIUM, at=SIGNING_TIME_S)
    for path in round_2_files:
        (tmp_path / path.name).rename(path)
    assert read_lineage(state_copy).base.round == 1

    lineage = read_lineage_from_new_bundle(state_copy, tmp_path)

    assert lineage.base.round == 2
    assert lineage.tier == Tier.PUBLIC
    assert lineage.made_at == BUNDLE_TIME_S

    # Once the member has signed the base of the last round, the bundle takes that statement unchanged.
    sign_state(state_copy, OWN_IDENTITY, tier=Tier.CONSORTIUM, at=SIGNING_TIME_S)
    (tmp_path / "second").mkdir()
    lineage = read_lineage_from_new_bundle(state_copy, tmp_path / "second")
    assert lineage.base.round == 2
    assert lineage.tier == Tier.CONSORTIUM
    assert lineage.made_at == SIGNING_TIME_S


def test_missing_state_existing_output_and_missing_key_are_wrong_usage(
    state_folder: Path, bundle: Path, tmp_path: Path
) -> None:
    tapestry("exit", tmp_path / "nowhere", "--out", tmp_path / "x.tar", code=WRONG_USAGE)
    tapestry("exit", state_folder, "--out", bundle, code=WRONG_USAGE)
    assert "give --identity" in tapestry("exit", state_folder, "--out", tmp_path / "x.tar", code=WRONG_USAGE)


def test_receipt_for_a_frame_missing_from_the_ledger_is_detected(state_copy: Path, tmp_path: Path) -> None:
    # With its receipt doubled, another peer confirms more frames than this one has logged as sent.
    (receipts_file,) = (state_copy / "receipts" / "got").iterdir()
    (receipt,) = statements.read(receipts_file)
    statements.append(receipts_file, [receipt])

    with pytest.raises(LineageError, match="countersigned a frame that the ledger does not have"):
        make_bundle(state_copy, tmp_path / "out.tar")
