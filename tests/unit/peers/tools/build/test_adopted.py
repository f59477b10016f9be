"""Builds from a run that adopted an open-weights model: its signed bases and bundles include the tokenizer."""

import shutil
from collections.abc import Callable, Sequence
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
from tests.long import LONG
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.build.inputs import ROUNDS, MemberData, write_model_state_folder
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_llama_checkpoint(tmp_path_factory.mktemp("adopted") / "checkpoint")


@pytest.fixture(scope="module")
def played(checkpoint: Path) -> Path:
    """A peer's state folder with the tokenizer that it was given; no test may change it."""
    write_model_state_folder(checkpoint.parent / "state", ROUNDS, checkpoint)
    return checkpoint.parent / "state"


@pytest.fixture
def kept(played: Path, tmp_path: Path) -> Path:
    """A copy of that folder, which a test may change."""
    return Path(shutil.copytree(played, tmp_path / "state"))


@pytest.fixture
def older(kept: Path) -> Path:
    """The folder as an earlier version leaves it, with the tokenizer stored only beside the Shared Base."""
    (kept / "tokenizer").rename(kept / "shared-base")
    return kept


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


def is_built_on(base: Path, member: MemberData, build: Path, checkpoint: Path) -> None:
    """Checks that a build can start from `base`, and uses the run's tokenizer."""
    tapestry("build", "new", build, "--base", base, "--data", member.folder, "--jurisdiction", "DE")
    assert tokenizer_digest_of(build / BASE_FOLDER) == tokenizer_digest_of(checkpoint)


@LONG
@pytest.mark.parametrize("folder", ["kept", "older"])
@pytest.mark.parametrize("scored", [False, True])
def test_signed_base_can_be_built_on(
    folder: str,
    scored: bool,
    request: pytest.FixtureRequest,
    checkpoint: Path,
    key: Path,
    member: MemberData,
    tmp_path: Path,
) -> None:
    state: Path = request.getfixturevalue(folder)
    words = ("--data", member.folder) if scored else ()
    for _ in range(2):
        tapestry("lineage", "sign", "--state", state, "--identity", key, *words)
    assert tokenizer_digest_of(state / "shared-base") == tokenizer_digest_of(checkpoint)
    assert not (state / "shared-base.before-2").exists(), "what is right is signed again as it lies"
    assert "the weights are the base, bit for bit" in tapestry("lineage", "verify", state, "--state", state)
    is_built_on(state, member, tmp_path / "on-state", checkpoint)
    is_built_on(state / "shared-base", member, tmp_path / "on-export", checkpoint)


@pytest.mark.parametrize("folder", ["kept", "older"])
def test_exit_bundle_can_be_built_on(
    folder: str, request: pytest.FixtureRequest, checkpoint: Path, key: Path, member: MemberData, tmp_path: Path
) -> None:
    state: Path = request.getfixturevalue(folder)
    bundle = tmp_path / "bundle.tar"
    back = tmp_path / "back"
    run_id = read_run(state, None).id
    tapestry("exit", state, "--out", bundle, "--identity", key)
    tapestry("exit", "restore", bundle, "--run-id", run_id, "--out", back)
    for name in ("shared-base", "tokenizer"):
        assert tokenizer_digest_of(back / "state" / name) == tokenizer_digest_of(checkpoint)
    guide = (back / "HOW_TO_RESTORE.md").read_text()
    assert "--adopt FOLDER/state/tokenizer\n" in guide
    assert "| `state/tokenizer/` |" in guide
    is_built_on(back / "state", member, tmp_path / "on-state", checkpoint)
    shutil.rmtree(back / "state" / "tokenizer")
    is_built_on(back / "state" / "shared-base", member, tmp_path / "on-export", checkpoint)


def test_bundle_adds_the_tokenizer_to_a_base_signed_without_one(kept: Path, checkpoint: Path, key: Path) -> None:
    """Earlier versions have signed such bases."""
    tapestry("lineage", "sign", "--state", kept, "--identity", key)
    for name in tokenizer_files(kept / "shared-base"):
        (kept / "shared-base" / name).unlink()
    write_bundle(kept, kept.parent / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)
    into = kept.parent / "into"
    into.mkdir()
    check_bundle(kept.parent / "bundle.tar", read_run(kept, None).id, (), into)
    assert tokenizer_digest_of(into / "state" / "shared-base") == tokenizer_digest_of(checkpoint)


def test_missing_tokenizer_error_says_where_to_copy_it(
    kept: Path, key: Path, member: MemberData, tmp_path: Path
) -> None:
    tapestry("lineage", "sign", "--state", kept, "--identity", key)
    signed = (kept / "shared-base" / STATEMENT_NAME).read_bytes()
    shutil.rmtree(kept / "tokenizer")
    (kept / "shared-base" / "tokenizer.json").write_text("{}")
    commands = (
        ("lineage", "sign", "--state", kept, "--identity", key),
        ("exit", kept, "--out", tmp_path / "bundle.tar", "--identity", key),
        ("build", "new", tmp_path / "build", "--base", kept, "--data", member.folder),
    )
    for words in commands:
        output = tapestry(*words, code=1)
        assert "copy its files from the checkpoint" in output
        assert f"to {kept / 'tokenizer'}" in output
    assert (kept / "shared-base" / STATEMENT_NAME).read_bytes() == signed
    assert not list(kept.glob("shared-base?*"))
    assert not (tmp_path / "bundle.tar").exists()
    assert not (tmp_path / "build").exists()


@pytest.fixture
def put_in(monkeypatch: pytest.MonkeyPatch) -> Callable[[Sequence[BundleFile]], None]:
    """Puts these pieces into bundles in place of the tokenizer, and no model."""

    def put(pieces: Sequence[BundleFile]) -> None:
        monkeypatch.setattr("peers.tools.exit.contents.tokenizer_pieces", lambda state, digest: list(pieces))
        monkeypatch.setattr("peers.tools.exit.write.sign_state", lambda *_, folder, **__: folder.mkdir())

    return put


def test_wrong_tokenizer_in_a_bundle_is_detected(
    kept: Path, tmp_path: Path, put_in: Callable[[Sequence[BundleFile]], None]
) -> None:
    put_in([BundleFile.of("state/tokenizer/tokenizer.json", b"{}")])
    with pytest.raises(LineageError, match="state/tokenizer is not the tokenizer that the charter names"):
        write_bundle(kept, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)


def test_bundle_of_an_earlier_version_still_verifies(
    kept: Path, tmp_path: Path, put_in: Callable[[Sequence[BundleFile]], None]
) -> None:
    """Such a bundle has no tokenizer."""
    put_in([])
    assert write_bundle(kept, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0).round == ROUNDS
