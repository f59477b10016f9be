"""`tapestry exit` writes a single bundle, in which every byte can be verified given only the run id."""

import asyncio
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from peers.provenance.dsse import MAX_ENVELOPE_BYTES, read_statement, seal, unseal
from peers.provenance.statement import Lineage
from peers.tools.exit import manifest as manifests
from peers.tools.exit import tarball
from peers.tools.exit.contents import state_pieces
from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.sign import sign_state
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.errors import LineageError, PassportError, StateError, TapestryError
from swarm.sovereignty import statements
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.heads import HEADS_NAME, OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.sessions import read_sessions
from swarm.storage.resume import resume
from swarm.storage.store import DiskStore
from swarm.versioning import serialization
from tests.command_line import tapestry
from tests.long import LONG, example_count
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.peers.tools.exit.bundles import MADE_AT, check_bundle_bytes, read_run
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, SECRET_NAME, write_policy


def test_verify_reports_what_it_checked(left: Path) -> None:
    run = read_run(left / "state")
    found = json.loads(tapestry("exit", "verify", left / "bundle.tar", "--run-id", run.id, "--json"))
    assert found["valid"]
    assert (found["round"], found["records"], found["means"]) == (2, 2, 2)
    assert found["peer"] == OWN_IDENTITY.peer_id
    assert found["countersigned_frames"] == 5
    assert not found["has_private_key"]
    assert (found["policies"], found["policies_missing"]) == (1, 0)
    assert found["ledger"] == "self-consistent, unwitnessed"
    assert found["models"] == ["state/shared-base"]
    assert not (left / "state" / "shared-base").exists(), "the state folder itself stays as it is"


def test_heads_held_by_a_notary_confirm_the_ledger(left: Path, tmp_path: Path) -> None:
    witness = tmp_path / f"{OWN_IDENTITY.peer_id}.jsonl"
    shutil.copy(left / "state" / HEADS_NAME, witness)
    run = read_run(left / "state")
    argv = ("exit", "verify", left / "bundle.tar", "--run-id", run.id, "--notary", witness, "--json")
    assert json.loads(tapestry(*argv))["ledger"] == "witnessed"


@pytest.mark.parametrize(("at", "is_later"), [(MADE_AT - 1, False), (MADE_AT + 1, True)])
def test_ledger_entries_made_after_the_bundle_do_not_count_as_truncation(
    left: Path, tmp_path: Path, at: float, is_later: bool
) -> None:
    """A notary holds a head that covers more entries than the bundle has, signed before or after the bundle."""
    state = Path(shutil.copytree(left / "state", tmp_path / "state"))
    run = read_run(state)
    with Ledger(state / "ledger.jsonl", lambda: 0.0) as ledger:
        ledger.note(b"one more", "decision")
        asyncio.run(OwnHeads(state, OWN_IDENTITY, run.id, ledger).sign(3, at))
    argv = ("exit", "verify", left / "bundle.tar", "--run-id", run.id, "--notary", state / HEADS_NAME)
    if not is_later:
        assert "truncated" in tapestry(*argv, code=1)
        return
    found = json.loads(tapestry(*argv, "--json"))
    assert (found["ledger"], found["later_heads"]) == ("witnessed", 1)
    assert "1 heads of later entries" in tapestry(*argv)


def test_the_same_state_gives_the_same_bytes_and_any_tar_opens_them(left: Path, tmp_path: Path) -> None:
    again = tmp_path / "again.tar"
    write_bundle(left / "state", again, OWN_IDENTITY, Extras(), at=MADE_AT)
    assert again.read_bytes() == (left / "bundle.tar").read_bytes()
    with tarfile.open(again) as tar:
        names = tar.getnames()
        guide = tar.extractfile("HOW_TO_RESTORE.md")
        assert guide is not None
        assert f"--run-id {read_run(left / 'state').id}" in guide.read().decode()
    assert names[0] == "manifest.dsse.json"
    assert "state/ledger.jsonl" in names
    assert "keys.json" in names
    assert not [name for name in names if "residual" in name or "identity" in name or "events" in name]


@dataclass(frozen=True)
class Place:
    """The byte offsets of one file in a bundle."""

    name: str
    header: int
    content: int
    end: int
    """End of the content. Padding follows up to the next header."""
    next: int


@lru_cache(1)
def places(bundle: Path) -> list[Place]:
    """Every file in order, and the end of the archive after them."""
    with tarfile.open(bundle) as tar:
        members = [(member.name, member.offset, member.offset_data, member.size) for member in tar]
    last = bundle.stat().st_size
    ends = [start for _, start, _, _ in members[1:]] + [members[-1][2] + -(-members[-1][3] // 512) * 512]
    found = [
        Place(name, start, data, data + size, end) for (name, start, data, size), end in zip(members, ends, strict=True)
    ]
    return [*found, Place("the end of", ends[-1], ends[-1], last, last)]


def refused(left: Path, place: Place, at: int, flipped: int) -> None:
    """Changes one byte of a bundle, and checks that the refusal names its file."""
    whole = bytearray((left / "bundle.tar").read_bytes())
    whole[at] ^= flipped
    with pytest.raises(LineageError) as error:
        check_bundle_bytes(bytes(whole), read_run(left / "state").id)
    assert place.name in str(error.value) or place.name == "manifest.dsse.json", (place, at, str(error.value))


def test_in_every_file_a_changed_byte_is_refused_by_name(left: Path) -> None:
    """Changes a byte in the file's header, at its beginning, in its middle, at its end, and in its padding."""
    files = places(left / "bundle.tar")
    assert {"state/ledger.jsonl", "state/shared-base/base.safetensors", "keys.json"} <= {each.name for each in files}
    for place in files:
        middle = (place.content + place.end) // 2
        for at in sorted({place.header, place.content, middle, place.end - 1, place.next - 1}):
            refused(left, place, at, 1)


@settings(max_examples=example_count(40))
@given(data=st.data())
def test_one_byte_changed_anywhere_is_refused_by_name(left: Path, data: st.DataObject) -> None:
    place = data.draw(st.sampled_from(places(left / "bundle.tar")))
    refused(left, place, data.draw(st.integers(place.header, place.next - 1)), data.draw(st.integers(1, 255)))


@pytest.mark.parametrize("cut", [0, 100, 5000, -1, -1024])
def test_truncated_or_extended_bundle_is_refused(left: Path, cut: int) -> None:
    whole = (left / "bundle.tar").read_bytes()
    run = read_run(left / "state").id
    for data in (whole[:cut], whole + b"\0"):
        with pytest.raises(LineageError):
            check_bundle_bytes(data, run)


@pytest.mark.parametrize(
    "name", ["../state/x", "/tmp/x", "state/../../x", "state//x", "elsewhere/x", "state/a\\b", "state/\x1b[2J", ""]
)
def test_signed_manifest_cannot_name_a_path_outside_the_bundle(name: str, left: Path, tmp_path: Path) -> None:
    with (left / "bundle.tar").open("rb") as file:
        envelope = tarball.read_first(file, manifests.MANIFEST_NAME, MAX_ENVELOPE_BYTES, "here")
    whole = manifests.decode(unseal(envelope, "here")[1], "here")
    (first, *others) = whole.subject
    lying = replace(whole, subject=(replace(first, name=name), *others))
    sealed = seal(serialization.to_json(lying), OWN_IDENTITY)
    bundle = tmp_path / "bundle.tar"
    with bundle.open("wb") as file:
        tarball.write_member(file, manifests.MANIFEST_NAME, len(sealed), [sealed])
    with pytest.raises(LineageError, match="has no place in a bundle"):
        check_bundle_bytes(bundle.read_bytes(), read_run(left / "state").id)


def test_damaged_state_folder_makes_no_bundle(left: Path, tmp_path: Path) -> None:
    def broken(name: str, at: int) -> str:
        state = Path(shutil.copytree(left / "state", tmp_path / f"state-{at}"))
        path = state / name
        content = bytearray(path.read_bytes())
        content[at] ^= 1
        path.write_bytes(content)
        with pytest.raises(TapestryError) as refused:
            write_bundle(state, tmp_path / "out.tar", OWN_IDENTITY, Extras(), at=0.0)
        assert not (tmp_path / "out.tar").exists()
        return str(refused.value)

    assert "round 2" in broken("records/000000002", -60)
    assert "ledger" in broken("ledger.jsonl", 30)
    assert "trained.jsonl: the session at entry 0" in broken("trained.jsonl", 20)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_interrupted_exit_leaves_no_partial_file(
    left: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: signal.Signals
) -> None:
    def end(*_: object) -> None:
        assert (tmp_path / ".out.tar.new" / "bundle").exists()  # the command is at work
        signal.raise_signal(number)

    OWN_IDENTITY.save(tmp_path / "key")
    monkeypatch.setattr("peers.tools.exit.write.check_bundle", end)
    argv = ("exit", left / "state", "--out", tmp_path / "out.tar", "--identity", tmp_path / "key")
    assert tapestry(*argv, code=1) == "tapestry: interrupted\n"
    assert [path.name for path in tmp_path.iterdir()] == ["key"]


def test_leftovers_of_a_killed_exit_are_removed_by_the_next(left: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.tar"
    leftover = tmp_path / ".out.tar.new"
    (leftover / "state").mkdir(parents=True)
    (leftover / "state" / "charter.toml").write_text("half")
    write_bundle(left / "state", out, OWN_IDENTITY, Extras(), at=0.0)
    assert list(tmp_path.iterdir()) == [out]


def test_second_writer_of_the_same_bundle_is_refused(left: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.tar"

    def second(text: str) -> None:
        with pytest.raises(StateError, match="another `tapestry exit` is writing"):
            write_bundle(left / "state", out, OWN_IDENTITY, Extras(), at=0.0)

    write_bundle(left / "state", out, OWN_IDENTITY, Extras(), at=0.0, report=second)
    assert list(tmp_path.iterdir()) == [out]


def test_progress_is_reported_and_no_step_is_repeated(
    left: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages: list[str] = []
    write_bundle(left / "state", tmp_path / "out.tar", OWN_IDENTITY, Extras(), at=0.0, report=messages.append)
    assert [text for text in messages if "records" in text] == [
        f"verifying the records of all rounds: {number} of 2" for number in (1, 2)
    ]
    assert messages[-1].startswith("checking the bundle")

    def refuse(*_: object) -> None:
        raise LineageError("it does not hold")

    messages.clear()
    monkeypatch.setattr("peers.tools.exit.write.check_bundle", refuse)
    with pytest.raises(LineageError, match="does not hold"):
        write_bundle(left / "state", tmp_path / "other.tar", OWN_IDENTITY, Extras(), at=0.0, report=messages.append)
    assert messages.count("copying the state folder") == 1


def check_elsewhere(left: Path, folder: Path, *before: str) -> None:
    """Verifies the bundle from an empty folder, in a process that knows only the run id.

    `before` is a command prefix that starts this process.
    """
    folder.mkdir()
    run = read_run(left / "state").id
    command = [*before, sys.executable, "-m", "peers", "exit", "verify", str(left / "bundle.tar"), "--run-id", run]
    root = str(Path(__file__).parents[5])
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "PYTHONPATH": root, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("verified: "), done.stderr


@LONG
def test_bundle_verifies_with_only_the_run_id(left: Path, tmp_path: Path) -> None:
    check_elsewhere(left, tmp_path / "nothing")
    argv = ("exit", "verify", left / "bundle.tar", "--run-id", "0" * 64)
    assert "is the charter of run" in tapestry(*argv, code=1)


@LONG
def test_bundle_verifies_without_a_network(left: Path, tmp_path: Path) -> None:
    apart = ("unshare", "--user", "--map-root-user", "--net")
    probe = subprocess.run([*apart, "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        pytest.skip(f"no network can be taken away here: {probe.stderr.strip()}")
    alone = ("sh", "-c", 'test "$(grep -c : /proc/net/dev)" = 1 && exec "$@"', "sh")  # nothing but a dead loopback
    check_elsewhere(left, tmp_path / "nothing", *apart, *alone)


def test_a_restored_folder_is_one_a_peer_starts_from(left: Path, tmp_path: Path) -> None:
    run = read_run(left / "state")
    tapestry("exit", "restore", left / "bundle.tar", "--run-id", run.id, "--out", tmp_path / "back")
    state = tmp_path / "back" / "state"
    messages: list[str] = []
    head = asyncio.run(resume(run, DiskStore(state), messages.append))
    assert head is not None
    assert head.round == 2
    assert not messages
    (verdict,) = [json.loads(tapestry("audit", "verify", state, "--json"))]
    assert verdict["verdict"] == "self-consistent, unwitnessed"
    assert verdict["own_heads"] == 1
    assert SECRET_NAME in (state / "trained.jsonl").read_text()
    tapestry("exit", "restore", left / "bundle.tar", "--run-id", run.id, "--out", tmp_path / "back", code=2)


def test_a_running_peer_is_copied_up_to_its_last_whole_line(left: Path, tmp_path: Path) -> None:
    state = Path(shutil.copytree(left / "state", tmp_path / "state"))
    before = (state / "ledger.jsonl").stat().st_size
    with (state / "ledger.jsonl").open("ab") as ledger:
        ledger.write(b'{"n":12,"at":0,"pe')
    (state / "snapshots" / "000000002.7.new").write_bytes(b"half a checkpoint")
    taken = {piece.name: piece for piece in state_pieces(state)}
    assert taken["state/ledger.jsonl"].size_bytes == before
    assert "state/snapshots/000000002.7.new" not in taken
    write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)


def test_private_key_is_included_only_on_request(left: Path, tmp_path: Path) -> None:
    key = tmp_path / "peer.key"
    OWN_IDENTITY.save(key)
    argv = ("exit", left / "state", "--identity", key, "--out")
    tapestry(*argv, tmp_path / "with.tar", "--with-private-key")
    run = read_run(left / "state").id
    found = json.loads(tapestry("exit", "verify", tmp_path / "with.tar", "--run-id", run, "--json"))
    assert found["has_private_key"]
    tapestry("exit", "restore", tmp_path / "with.tar", "--run-id", run, "--out", tmp_path / "back")
    restored = tmp_path / "back" / "state" / "identity.key"
    assert restored.read_bytes() == key.read_bytes()
    assert restored.stat().st_mode & 0o077 == 0
    assert key.read_bytes() not in (left / "bundle.tar").read_bytes()


def test_policies_named_by_sessions_are_included_automatically(left: Path, tmp_path: Path) -> None:
    state = Path(shutil.copytree(left / "state", tmp_path / "state"))
    (kept,) = (state / "policies").iterdir()
    (session,) = read_sessions(state)
    assert kept.stem == session.policy
    assert kept.stat().st_mode & 0o077 == 0
    text = kept.read_text()
    kept.write_text(text.replace('residency = "DE"', 'residency = "FR"'))
    with pytest.raises(LineageError, match="is not the policy that its name says"):
        write_bundle(state, tmp_path / "changed.tar", OWN_IDENTITY, Extras(), at=0.0)
    kept.unlink()
    found = write_bundle(state, tmp_path / "without.tar", OWN_IDENTITY, Extras(), at=0.0)
    assert (found.policies, found.policies_missing) == (0, 1)
    assert "1 missing" in found.text
    mine = write_policy(tmp_path / "mine.toml")
    other = write_policy(tmp_path / "o.toml", text.replace("CC0-1.0", "MIT"))
    found = write_bundle(state, tmp_path / "with.tar", OWN_IDENTITY, Extras(policies=(mine, mine, other)), at=0.0)
    assert (found.policies, found.policies_missing) == (1, 0)


def test_passport_of_another_peer_is_refused(left: Path, tmp_path: Path) -> None:
    charter = read_run(left / "state").charter

    def passport(member: int, peer: int) -> Extras:
        holder = peer_identity(peer).peer_id
        file = tmp_path / f"{member}-{peer}.passport"
        signed = passports.issue(MEMBER_KEYS[member], charter, holder, "DE", CREATED_S + 1000, CREATED_S)
        write_document(file, passports.encode(signed), PassportError)
        return Extras(passport=file)

    found = write_bundle(left / "state", tmp_path / "mine.tar", OWN_IDENTITY, passport(0, 0), at=0.0)
    assert found.files == len(places(left / "bundle.tar")) - 1  # one more than without: no manifest, no end
    with pytest.raises(LineageError, match=r"passport\.json is no passport of this peer: wrong_peer"):
        write_bundle(left / "state", tmp_path / "other.tar", OWN_IDENTITY, passport(0, 1), at=0.0)
    assert not (tmp_path / "other.tar").exists()


def test_bundle_contains_the_shared_base_of_the_head(left: Path, tmp_path: Path) -> None:
    """An older signed base is left out. If the head's base is already signed, it is included unchanged."""
    state = Path(shutil.copytree(left / "state", tmp_path / "state"))
    later = [state / "records" / "000000002", *(state / "results").glob("000000002-*")]
    for path in later:
        path.rename(tmp_path / path.name)
    sign_state(state, OWN_IDENTITY, tier=Tier.CONSORTIUM, at=1.0)
    for path in later:
        (tmp_path / path.name).rename(path)
    assert read_statement(state / "shared-base" / "statement.dsse.json")[1].predicate.base.round == 1

    def statement_in(bundle: Path) -> Lineage:
        write_bundle(state, bundle, OWN_IDENTITY, Extras(), at=2.0)
        with tarfile.open(bundle) as tar:
            tar.extract("state/shared-base/statement.dsse.json", tmp_path / bundle.stem, filter="data")
        return read_statement(tmp_path / bundle.stem / "state" / "shared-base" / "statement.dsse.json")[1].predicate

    stale = statement_in(tmp_path / "stale.tar")
    assert (stale.base.round, stale.tier, stale.made_at) == (2, Tier.PUBLIC, 2.0)
    sign_state(state, OWN_IDENTITY, tier=Tier.CONSORTIUM, at=1.0)
    current = statement_in(tmp_path / "current.tar")
    assert (current.base.round, current.tier, current.made_at) == (2, Tier.CONSORTIUM, 1.0)


def test_bad_paths_and_arguments_exit_2(left: Path, tmp_path: Path) -> None:
    tapestry("exit", tmp_path / "nowhere", "--out", tmp_path / "x.tar", code=2)
    tapestry("exit", left / "state", "--out", left / "bundle.tar", code=2)
    tapestry("exit", "verify", tmp_path / "nowhere.tar", "--run-id", "0" * 64, code=2)
    assert "give --identity" in tapestry("exit", left / "state", "--out", tmp_path / "x.tar", code=2)
    assert "64 hexadecimal" in tapestry("exit", "verify", left / "bundle.tar", "--run-id", "abc", code=2)
    assert "is not a bundle" in tapestry(
        "exit", "verify", left / "state" / "ledger.jsonl", "--run-id", "0" * 64, code=1
    )


def test_receipt_for_a_frame_missing_from_the_ledger_is_detected(left: Path, tmp_path: Path) -> None:
    state = Path(shutil.copytree(left / "state", tmp_path / "state"))
    (path,) = (state / "receipts" / "got").iterdir()
    (signed,) = statements.read(path)
    statements.append(path, [signed])
    with pytest.raises(LineageError, match="countersigned a frame that the ledger does not have"):
        write_bundle(state, tmp_path / "out.tar", OWN_IDENTITY, Extras(), at=0.0)


def test_truncated_tar_member_is_refused() -> None:
    with pytest.raises(LineageError, match=r"x: the bundle ends inside it"):
        tarball.read_member(io.BytesIO(tarball.header("x", 9) + b"short"), "x", 9, lambda part: None)
