"""Tests that every byte of an exit bundle can be verified, given only the id of its run.

A *bundle* is the tar file that a member takes home when it leaves a run. Its first file is a signed manifest of all
others, which include the peer's ledger. A *notary* is another peer that keeps signed *heads* (hashes) of that ledger.
A ledger that agrees with a notary's heads is called "witnessed". The fixture `bundle` covers two rounds.
"""

import asyncio
import io
import json
import math
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from peers.provenance.dsse import MAX_ENVELOPE_BYTES, seal, unseal
from peers.tools.exit import manifest as manifests
from peers.tools.exit import tarball
from swarm.errors import LineageError
from swarm.sovereignty.heads import HEADS_NAME, OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.command_line import tapestry
from tests.long import LONG, example_count
from tests.paths import ROOT
from tests.unit.peers.tools.exit.bundles import BUNDLE_ROUNDS, BUNDLE_TIME_S, check_bundle_bytes
from tests.unit.peers.tools.lineage.state_folders import COUNTERSIGNED_FRAMES, OWN_IDENTITY

WRONG_USAGE = 2
OTHER_RUN_ID = "0" * 64


def test_verify_reports_what_it_checked(bundle: Path, run_id: str) -> None:
    report = json.loads(tapestry("exit", "verify", bundle, "--run-id", run_id, "--json"))

    assert report["valid"]
    assert report["round"] == report["records"] == report["means"] == BUNDLE_ROUNDS
    assert report["peer"] == OWN_IDENTITY.peer_id
    assert report["countersigned_frames"] == COUNTERSIGNED_FRAMES
    assert not report["has_private_key"]
    assert report["policies"] == 1
    assert report["policies_missing"] == 0
    assert report["ledger"] == "self-consistent, unwitnessed"
    assert report["models"] == ["state/shared-base"]


def test_heads_held_by_a_notary_confirm_the_ledger(
    state_folder: Path, bundle: Path, run_id: str, tmp_path: Path
) -> None:
    notarys_copy = shutil.copy(state_folder / HEADS_NAME, tmp_path / f"{OWN_IDENTITY.peer_id}.jsonl")

    report = json.loads(tapestry("exit", "verify", bundle, "--run-id", run_id, "--notary", notarys_copy, "--json"))

    assert report["ledger"] == "witnessed"


def sign_head_of_longer_ledger(state: Path, run_id: str, signed_at_s: float) -> Path:
    """Add an entry to the ledger, sign a head that covers it, and return the file of heads."""
    with Ledger(state / "ledger.jsonl", lambda: 0.0) as ledger:
        ledger.note(b"one more", "decision")
        asyncio.run(OwnHeads(state, OWN_IDENTITY, run_id, ledger).sign(round_number=3, at=signed_at_s))
    return state / HEADS_NAME


def test_ledger_entries_missing_from_a_later_bundle_count_as_truncation(
    state_copy: Path, bundle: Path, run_id: str
) -> None:
    heads = sign_head_of_longer_ledger(state_copy, run_id, signed_at_s=BUNDLE_TIME_S - 1)

    assert "truncated" in tapestry("exit", "verify", bundle, "--run-id", run_id, "--notary", heads, code=1)


def test_ledger_entries_made_after_the_bundle_do_not_count_as_truncation(
    state_copy: Path, bundle: Path, run_id: str
) -> None:
    heads = sign_head_of_longer_ledger(state_copy, run_id, signed_at_s=BUNDLE_TIME_S + 1)
    command = ("exit", "verify", bundle, "--run-id", run_id, "--notary", heads)

    report = json.loads(tapestry(*command, "--json"))

    assert report["ledger"] == "witnessed"
    assert report["later_heads"] == 1
    assert "1 heads of later entries" in tapestry(*command)


@dataclass(frozen=True)
class Section:
    """The byte offsets of one file in a tar archive, which has a header, its content, and padding."""

    name: str
    start: int
    content_start: int
    content_end: int
    end: int


@pytest.fixture(scope="module")
def sections(bundle: Path) -> list[Section]:
    """A section for each file of the bundle, and a last one for the zeros that end the archive."""
    sections: list[Section] = []
    with tarfile.open(bundle) as tar:
        for file in tar:
            content_end = file.offset_data + file.size
            padded_end = math.ceil(content_end / tarfile.BLOCKSIZE) * tarfile.BLOCKSIZE
            sections.append(Section(file.name, file.offset, file.offset_data, content_end, padded_end))

    files_end = sections[-1].end
    size = bundle.stat().st_size
    # An error in this section says "the end of" the bundle where others name a file.
    sections.append(Section("the end of", start=files_end, content_start=files_end, content_end=size, end=size))
    return sections


def assert_changed_byte_is_refused(bundle: Path, run_id: str, section: Section, offset: int, flipped_bits: int) -> None:
    data = bytearray(bundle.read_bytes())
    data[offset] ^= flipped_bits

    with pytest.raises(LineageError) as caught:
        check_bundle_bytes(bytes(data), run_id)

    # The error names the damaged file, unless that is the manifest.
    if section.name != manifests.MANIFEST_NAME:
        assert section.name in str(caught.value), (section, offset)


def test_in_every_file_a_changed_byte_is_refused_by_name(bundle: Path, run_id: str, sections: list[Section]) -> None:
    names = {section.name for section in sections}
    assert {"state/ledger.jsonl", "state/shared-base/base.safetensors", "keys.json"} <= names

    for section in sections:
        middle = (section.content_start + section.content_end) // 2
        offsets = {section.start, section.content_start, middle, section.content_end - 1, section.end - 1}
        for offset in sorted(offsets):
            assert_changed_byte_is_refused(bundle, run_id, section, offset, flipped_bits=1)


@settings(max_examples=example_count(40))
@given(data=st.data())
def test_one_byte_changed_anywhere_is_refused_by_name(
    bundle: Path, run_id: str, sections: list[Section], data: st.DataObject
) -> None:
    section = data.draw(st.sampled_from(sections))
    offset = data.draw(st.integers(section.start, section.end - 1))
    flipped_bits = data.draw(st.integers(1, 255))

    assert_changed_byte_is_refused(bundle, run_id, section, offset, flipped_bits)


@pytest.mark.parametrize("cut_at", [0, 100, 5000, -1, -1024])
def test_truncated_bundle_is_refused(bundle: Path, run_id: str, cut_at: int) -> None:
    with pytest.raises(LineageError):
        check_bundle_bytes(bundle.read_bytes()[:cut_at], run_id)


def test_extended_bundle_is_refused(bundle: Path, run_id: str) -> None:
    with pytest.raises(LineageError):
        check_bundle_bytes(bundle.read_bytes() + b"\0", run_id)


def test_truncated_tar_member_is_refused() -> None:
    declared_bytes = 9
    archive = io.BytesIO(tarball.header("x", declared_bytes) + b"short")

    with pytest.raises(LineageError, match=r"x: the bundle ends inside it"):
        tarball.read_member(archive, "x", declared_bytes, lambda part: None)


@pytest.mark.parametrize(
    "path", ["../state/x", "/tmp/x", "state/../../x", "state//x", "elsewhere/x", "state/a\\b", "state/\x1b[2J", ""]
)
def test_signed_manifest_cannot_name_a_path_outside_the_bundle(
    path: str, bundle: Path, run_id: str, tmp_path: Path
) -> None:
    with bundle.open("rb") as file:
        envelope = tarball.read_first(file, manifests.MANIFEST_NAME, MAX_ENVELOPE_BYTES, "the bundle")
    _, payload = unseal(envelope, "the bundle")
    manifest = manifests.decode(payload, "the bundle")

    # Rename the manifest's first file, and make a bundle that holds only that manifest, properly signed.
    renamed_file = replace(manifest.subject[0], name=path)
    manifest = replace(manifest, subject=(renamed_file, *manifest.subject[1:]))
    envelope = seal(serialization.to_json(manifest), OWN_IDENTITY)
    forged_bundle = tmp_path / "bundle.tar"
    with forged_bundle.open("wb") as file:
        tarball.write_member(file, manifests.MANIFEST_NAME, len(envelope), [envelope])

    with pytest.raises(LineageError, match="has no place in a bundle"):
        check_bundle_bytes(forged_bundle.read_bytes(), run_id)


def assert_verifies_in_new_process(bundle: Path, run_id: str, empty_folder: Path, prefix: Sequence[str]) -> None:
    """Verify the bundle with an empty folder as home. `prefix` is a command that starts the process."""
    command = [*prefix, sys.executable, "-m", "peers", "exit", "verify", str(bundle), "--run-id", run_id]
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(empty_folder),
        "PYTHONPATH": str(ROOT),
        "OMP_NUM_THREADS": "1",
    }

    result = subprocess.run(command, cwd=empty_folder, env=environment, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("verified: "), result.stderr


def test_bundle_verifies_only_with_the_right_run_id(bundle: Path, run_id: str) -> None:
    assert tapestry("exit", "verify", bundle, "--run-id", run_id).startswith("verified: ")
    assert "is the charter of run" in tapestry("exit", "verify", bundle, "--run-id", OTHER_RUN_ID, code=1)


@LONG
def test_bundle_verifies_without_a_network(bundle: Path, run_id: str, tmp_path: Path) -> None:
    in_empty_network = ("unshare", "--user", "--map-root-user", "--net")
    probe = subprocess.run([*in_empty_network, "true"], capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        pytest.skip(f"no network can be taken away here: {probe.stderr.strip()}")
    # This shell starts the command only if the loopback is the only network interface.
    if_only_loopback = ("sh", "-c", 'test "$(grep -c : /proc/net/dev)" = 1 && exec "$@"', "sh")

    assert_verifies_in_new_process(bundle, run_id, tmp_path, prefix=in_empty_network + if_only_loopback)


def test_a_missing_bundle_or_a_malformed_run_id_is_wrong_usage(bundle: Path, tmp_path: Path) -> None:
    tapestry("exit", "verify", tmp_path / "nowhere.tar", "--run-id", OTHER_RUN_ID, code=WRONG_USAGE)
    assert "64 hexadecimal" in tapestry("exit", "verify", bundle, "--run-id", "abc", code=WRONG_USAGE)


def test_another_kind_of_file_is_refused(state_folder: Path) -> None:
    error = tapestry("exit", "verify", state_folder / "ledger.jsonl", "--run-id", OTHER_RUN_ID, code=1)

    assert "is not a bundle" in error
