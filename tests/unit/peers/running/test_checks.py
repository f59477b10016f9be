"""A starting peer reports everything that is missing in one message, before slow imports, and suggests a policy."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.policy_help import suggested_policy
from peers.running.checks import check_ready
from peers.running.options import PeerOptions
from peers.running.totals import describe_saved_model
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.clock import unix_s
from swarm.errors import PassportError, TapestryError
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.policy import read_policy
from tests.unit.charter import samples
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS, PEER
from tests.unit.peers.tools.lineage.state_folders import save_checkpoint

OTHER = samples.STRANGER


def refused(*words: object) -> tuple[int, list[str]]:
    result = CliRunner().invoke(app, ["peer", *map(str, words)])
    assert result.stdout == ""
    return result.exit_code, result.stderr.splitlines()


@pytest.fixture
def texts(tmp_path: Path) -> Path:
    folder = tmp_path / "texts"
    (folder / "old").mkdir(parents=True)
    (folder / "a.txt").write_text("Guten Tag")
    (folder / "old" / "b.jsonl").write_text('{"text": "Guten Abend"}\n')
    return folder


@pytest.fixture
def credentials(tmp_path: Path) -> Path:
    """The folder with a valid passport of PEER, and two keys."""
    now_s = unix_s()
    signed = passports.issue(samples.ADA, samples.charter(), PEER.peer_id, "FR", now_s + 86_400, now_s)
    write_document(tmp_path / "passport", passports.encode(signed), PassportError)
    PEER.save(tmp_path / "peer.key")
    OTHER.save(tmp_path / "other.key")
    return tmp_path


def test_everything_that_is_missing_is_in_one_message(texts: Path, credentials: Path) -> None:
    argv = (
        "--join",
        "/ip4/127.0.0.1/tcp/1",
        "--passport",
        credentials / "passport",
        "--identity",
        credentials / "other.key",
    )
    code, lines = refused(*argv, "--data", texts, "--state", credentials / "never")
    assert code == 2  # as for the first cause alone
    for cause in ("3 things", "does not end in /p2p/", OTHER.peer_id, PEER.peer_id, "has no policy.toml"):
        assert cause in lines[-1]
    assert 'residency = "FR"' in "\n".join(lines[:-1])
    assert not (credentials / "never").exists()


def test_empty_command_line_lists_every_missing_option(tmp_path: Path) -> None:
    code, lines = refused("--state", tmp_path / "never")
    assert code == 2
    assert lines[0] == "version = 2"
    for option in ("--join", "--data", "--passport", "--jurisdiction", "policy.toml"):
        assert option in lines[-1]


def test_suggested_policy_labels_the_folder(texts: Path) -> None:
    (texts / "policy.toml").write_text(suggested_policy(texts, "FR"))
    labelled = label_folder(texts, read_policy(texts / "policy.toml"))
    assert [file.path.name for file in labelled] == ["a.txt", "b.jsonl"]
    assert labelled[0].dataset.files == ("**/*.jsonl", "**/*.txt")
    assert labelled[0].dataset.residency == "FR"


def test_suggested_policy_without_a_country_is_refused_until_edited(texts: Path) -> None:
    (texts / "policy.toml").write_text(suggested_policy(texts, None))
    code, lines = refused("--join", BOOTSTRAP_ADDRESS, "--data", texts)
    assert code == 1
    assert "two-letter ISO 3166 code such as DE" in lines[-1]


def test_all_keys_that_a_policy_lacks_are_named(texts: Path) -> None:
    (texts / "policy.toml").write_text('[[dataset]]\nname = "x"\nfiles = ["**/*"]\nlabel = "open"\n')
    code, lines = refused("--join", BOOTSTRAP_ADDRESS, "--data", texts, "--jurisdiction", "FR")
    assert (code, len(lines)) == (1, 1)
    assert lines[0].endswith("[missing_field]")
    assert 'version = 2; in [[dataset]] 1 residency = "FR", licence = ' in lines[0]
    assert "uses = " in lines[0]


@pytest.mark.parametrize(
    ("identity", "jurisdiction", "cause"),
    [("other.key", None, "wrong peer"), (None, None, "--identity"), ("peer.key", "DE", "says jurisdiction FR")],
)
def test_mismatched_passport_is_refused(
    texts: Path, credentials: Path, identity: str | None, jurisdiction: str | None, cause: str
) -> None:
    (texts / "policy.toml").write_text(suggested_policy(texts, "FR"))

    def typed(key: str | None, jurisdiction: str | None) -> PeerOptions:
        return PeerOptions(
            join=[BOOTSTRAP_ADDRESS],
            data=texts,
            passport=credentials / "passport",
            identity=None if key is None else credentials / key,
            jurisdiction=jurisdiction,
            state=credentials / "state",
        )

    check_ready(typed("peer.key", "FR"))
    with pytest.raises(PassportError, match=cause):
        check_ready(typed(identity, jurisdiction))


def test_refusal_imports_nothing_slow(texts: Path) -> None:
    script = (
        "import sys; sys.argv = ['tapestry', 'peer', '--data', sys.argv[1]]\n"
        "from peers.cli import main\n"
        "try: main()\n"
        "except SystemExit as end: assert end.code == 2, end.code\n"
        "slow = {'torch', 'numpy', 'hivemind', 'transformers', 'prometheus_client'} & set(sys.modules)\n"
        "assert not slow, slow\n"
    )
    done = subprocess.run([sys.executable, "-c", script, texts], capture_output=True, text=True, env={**os.environ})
    assert done.returncode == 0, done.stderr
    assert "policy.toml" in done.stderr, done.stderr


def test_single_problem_is_reported_without_a_list(texts: Path) -> None:
    check_ready(PeerOptions(join=[BOOTSTRAP_ADDRESS]))  # the run may provide the text
    (texts / "policy.toml").write_text(suggested_policy(texts, "FR"))
    with pytest.raises(TapestryError, match=r"^give an invite, or --join") as refusal:
        check_ready(PeerOptions(join=[], data=texts))
    assert not getattr(refusal.value, "__notes__", [])


def test_a_peer_that_ended_early_names_no_shared_base(tmp_path: Path) -> None:
    assert describe_saved_model(tmp_path, 0, None) == f"ended before there was a Shared Base in {tmp_path}"
    (tmp_path / "snapshots").mkdir()
    save_checkpoint(tmp_path, 4, (np.zeros(3, np.float32),))
    kept = f"Shared Base of round 4: in {tmp_path}; `tapestry export {tmp_path} --out model` writes it"
    kept += " for transformers"
    assert describe_saved_model(tmp_path, 4, None) == describe_saved_model(tmp_path, 0, None) == kept
    assert (
        describe_saved_model(tmp_path, 4, tmp_path / "shared-base") == f"Shared Base of round 4: {tmp_path}/shared-base"
    )
