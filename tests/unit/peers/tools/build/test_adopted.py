"""Tests that a run which began from a pretrained model passes that model's tokenizer on to its members' builds.

A *build* fine-tunes the Shared Base into a member's own model, so it needs the run's tokenizer. It can start from a
peer's state folder, from the signed export in that folder's `shared-base`, or from the *exit bundle*, an archive that
a leaving member takes home.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from peers.data.tokenizer import tokenizer_digest_of, tokenizer_files
from peers.provenance.mark import BASE_FOLDER
from peers.provenance.subjects import STATEMENT_NAME
from peers.tools.exit.check import check_bundle
from peers.tools.exit.contents import BundleFile
from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.history import read_run
from swarm.errors import LineageError
from tests.command_line import tapestry
from tests.long import LONG, lab_after
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.build.command_line import create_build
from tests.unit.peers.tools.build.inputs import ROUNDS, MemberData, write_model_state_folder
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The pretrained model."""
    return write_llama_checkpoint(tmp_path_factory.mktemp("adopted") / "checkpoint")


@pytest.fixture(scope="module")
def original_state(checkpoint: Path) -> Path:
    folder = checkpoint.parent / "state"
    write_model_state_folder(folder, checkpoint=checkpoint)
    return folder


@pytest.fixture
def state(original_state: Path, tmp_path: Path) -> Path:
    """A peer's state folder, with the tokenizer in its subfolder `tokenizer`. A test may change it."""
    return Path(shutil.copytree(original_state, tmp_path / "state"))


@pytest.fixture(params=["current layout", "earlier layout"])
def state_of_any_version(request: pytest.FixtureRequest, state: Path) -> Path:
    """That folder, also as earlier versions left it, which stored the tokenizer only in `shared-base`."""
    if request.param == "earlier layout":
        (state / "tokenizer").rename(state / "shared-base")
    return state


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


def assert_build_gets_tokenizer(build: Path, base: Path, member_data: MemberData, checkpoint: Path) -> None:
    """Start a build from `base`, and check that it has the tokenizer of `checkpoint`."""
    create_build(build, base, member_data.folder)
    assert tokenizer_digest_of(build / BASE_FOLDER) == tokenizer_digest_of(checkpoint)


@LONG
@pytest.mark.parametrize(
    ("state_of_any_version", "is_scored"),
    lab_after(
        2, [("current layout", False), ("earlier layout", True), ("current layout", True), ("earlier layout", False)]
    ),
    indirect=["state_of_any_version"],
)
def test_signed_base_can_be_built_on(
    is_scored: bool, state_of_any_version: Path, checkpoint: Path, key: Path, member_data: MemberData, tmp_path: Path
) -> None:
    state = state_of_any_version
    export = state / "shared-base"
    options = ("--data", member_data.folder) if is_scored else ()

    tapestry("lineage", "sign", "--state", state, "--identity", key, *options)
    tapestry("lineage", "sign", "--state", state, "--identity", key, *options)

    assert tokenizer_digest_of(export) == tokenizer_digest_of(checkpoint)
    assert not (state / "shared-base.before-2").exists(), "a correct export is signed again, and not moved aside"
    assert "the weights are the base, bit for bit" in tapestry("lineage", "verify", state, "--state", state)
    assert_build_gets_tokenizer(tmp_path / "on-state", state, member_data, checkpoint)
    assert_build_gets_tokenizer(tmp_path / "on-export", export, member_data, checkpoint)


def test_exit_bundle_can_be_built_on(
    state_of_any_version: Path, checkpoint: Path, key: Path, member_data: MemberData, tmp_path: Path
) -> None:
    run_id = read_run(state_of_any_version, expected_run_id=None).id
    bundle = tmp_path / "bundle.tar"
    unpacked = tmp_path / "unpacked"

    tapestry("exit", state_of_any_version, "--out", bundle, "--identity", key)
    tapestry("exit", "restore", bundle, "--run-id", run_id, "--out", unpacked)

    restored_state = unpacked / "state"
    assert tokenizer_digest_of(restored_state / "shared-base") == tokenizer_digest_of(checkpoint)
    assert tokenizer_digest_of(restored_state / "tokenizer") == tokenizer_digest_of(checkpoint)
    guide = (unpacked / "HOW_TO_RESTORE.md").read_text()
    assert "--adopt FOLDER/state/tokenizer\n" in guide
    assert "| `state/tokenizer/` |" in guide
    assert_build_gets_tokenizer(tmp_path / "on-state", restored_state, member_data, checkpoint)

    # The export's own copy of the tokenizer is enough.
    shutil.rmtree(restored_state / "tokenizer")
    assert_build_gets_tokenizer(tmp_path / "on-export", restored_state / "shared-base", member_data, checkpoint)


def test_bundle_adds_the_tokenizer_to_a_base_signed_without_one(
    state: Path, checkpoint: Path, key: Path, tmp_path: Path
) -> None:
    """Earlier versions have signed such bases."""
    tapestry("lineage", "sign", "--state", state, "--identity", key)
    for name in tokenizer_files(state / "shared-base"):
        (state / "shared-base" / name).unlink()
    unpacked = tmp_path / "unpacked"
    unpacked.mkdir()

    write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)

    check_bundle(tmp_path / "bundle.tar", read_run(state, expected_run_id=None).id, notaries=(), into=unpacked)
    assert tokenizer_digest_of(unpacked / "state" / "shared-base") == tokenizer_digest_of(checkpoint)


def test_missing_tokenizer_error_says_where_to_copy_it(
    state: Path, key: Path, member_data: MemberData, tmp_path: Path
) -> None:
    tapestry("lineage", "sign", "--state", state, "--identity", key)
    statement = (state / "shared-base" / STATEMENT_NAME).read_bytes()
    shutil.rmtree(state / "tokenizer")
    (state / "shared-base" / "tokenizer.json").write_text("{}")

    for command in (
        ("lineage", "sign", "--state", state, "--identity", key),
        ("exit", state, "--out", tmp_path / "bundle.tar", "--identity", key),
        ("build", "new", tmp_path / "build", "--base", state, "--data", member_data.folder),
    ):
        error = tapestry(*command, code=1)
        assert "copy its files from the checkpoint" in error
        assert f"to {state / 'tokenizer'}" in error

    # None of the commands has changed or left anything.
    assert (state / "shared-base" / STATEMENT_NAME).read_bytes() == statement
    assert not list(state.glob("shared-base?*"))
    assert not (tmp_path / "bundle.tar").exists()
    assert not (tmp_path / "build").exists()


def replace_bundled_tokenizer(monkeypatch: pytest.MonkeyPatch, files: Sequence[BundleFile]) -> None:
    """Make `write_bundle` pack these files in place of the tokenizer, and no exported model."""
    monkeypatch.setattr("peers.tools.exit.contents.tokenizer_pieces", lambda state, digest: list(files))
    monkeypatch.setattr("peers.tools.exit.write.sign_state", lambda *_, folder, **__: folder.mkdir())


def test_wrong_tokenizer_in_a_bundle_is_detected(state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_bundled_tokenizer(monkeypatch, [BundleFile.of("state/tokenizer/tokenizer.json", b"{}")])

    # `write_bundle` checks the bundle that it has written.
    with pytest.raises(LineageError, match="state/tokenizer is not the tokenizer that the charter names"):
        write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)


def test_bundle_of_an_earlier_version_without_a_tokenizer_still_verifies(
    state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_bundled_tokenizer(monkeypatch, [])

    report = write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)

    assert report.round == ROUNDS
