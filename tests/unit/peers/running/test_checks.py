"""A starting peer reports everything that is missing in one message, before slow imports, and suggests a policy.

A member's peer needs the run's address, a data folder with a *policy* that labels its files, and a *passport*: the
member's signed statement that the peer's key belongs to it, in a certain country (its *jurisdiction*).
"""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from peers.data.policy_help import suggested_policy
from peers.running.checks import check_ready
from peers.running.options import PeerOptions
from peers.running.totals import describe_saved_model
from swarm.errors import PassportError, TapestryError
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.policy import read_policy
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_command
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS
from tests.unit.peers.running.members_machine import KEY_FILE, PASSPORT_FILE, PEER, write_credentials
from tests.unit.peers.tools.lineage.state_folders import save_checkpoint

STRANGERS_KEY_FILE = Path("stranger.key")
REFUSAL_WITHOUT_SLOW_IMPORTS_SCRIPT = """
import sys
from peers.cli import main

sys.argv = ["tapestry", "peer", "--data", sys.argv[1]]
try:
    main()
except SystemExit as end:
    assert end.code == 2, end.code
slow_imports = {"torch", "numpy", "hivemind", "transformers", "prometheus_client"} & set(sys.modules)
assert not slow_imports, slow_imports
"""


def refusal_lines(*options: object, code: int) -> list[str]:
    """Run `tapestry peer`, which must refuse. The last line is the refusal, after any suggested policy."""
    result = run_command("peer", *options, code=code)
    assert result.stdout == ""
    return result.stderr.splitlines()


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data folder without a policy."""
    folder = tmp_path / "texts"
    (folder / "old").mkdir(parents=True)
    (folder / "a.txt").write_text("Guten Tag")
    (folder / "old" / "b.jsonl").write_text('{"text": "Guten Abend"}\n')
    return folder


@pytest.fixture
def credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder with a key, its passport for France, and a stranger's key."""
    monkeypatch.chdir(tmp_path)
    write_credentials(tmp_path, samples.charter())
    samples.STRANGER.save(STRANGERS_KEY_FILE)


@pytest.mark.usefixtures("credentials")
def test_everything_that_is_missing_is_in_one_message(data: Path) -> None:
    address_without_peer_id = ("--join", "/ip4/127.0.0.1/tcp/1")
    mismatched_key = ("--passport", PASSPORT_FILE, "--identity", STRANGERS_KEY_FILE)

    # The exit code is that of the first cause.
    lines = refusal_lines(
        *address_without_peer_id, *mismatched_key, "--data", data, "--state", "state", code=USAGE_ERROR
    )

    for cause in ("3 things", "does not end in /p2p/", samples.STRANGER.peer_id, PEER.peer_id, "has no policy.toml"):
        assert cause in lines[-1]
    assert 'residency = "FR"' in "\n".join(lines[:-1])  # taken from the passport
    assert not Path("state").exists()


def test_empty_command_line_lists_every_missing_option(tmp_path: Path) -> None:
    lines = refusal_lines("--state", tmp_path / "state", code=USAGE_ERROR)

    assert lines[0] == "version = 2"
    for option in ("--join", "--data", "--passport", "--jurisdiction", "policy.toml"):
        assert option in lines[-1]


def test_suggested_policy_labels_the_folder(data: Path) -> None:
    (data / "policy.toml").write_text(suggested_policy(data, "FR"))

    labelled = label_folder(data, read_policy(data / "policy.toml"))

    assert [file.path.name for file in labelled] == ["a.txt", "b.jsonl"]
    assert labelled[0].dataset.files == ("**/*.jsonl", "**/*.txt")
    assert labelled[0].dataset.residency == "FR"


def test_suggested_policy_without_a_country_is_refused_until_edited(data: Path) -> None:
    (data / "policy.toml").write_text(suggested_policy(data, jurisdiction=None))

    lines = refusal_lines("--join", BOOTSTRAP_ADDRESS, "--data", data, code=1)

    assert "two-letter ISO 3166 code such as DE" in lines[-1]


def test_all_keys_that_a_policy_lacks_are_named(data: Path) -> None:
    (data / "policy.toml").write_text('[[dataset]]\nname = "x"\nfiles = ["**/*"]\nlabel = "open"\n')

    (line,) = refusal_lines("--join", BOOTSTRAP_ADDRESS, "--data", data, "--jurisdiction", "FR", code=1)

    assert line.endswith("[missing_field]")
    assert 'version = 2; in [[dataset]] 1 residency = "FR", licence = ' in line
    assert "uses = " in line


@pytest.mark.usefixtures("credentials")
@pytest.mark.parametrize(
    ("key", "jurisdiction", "cause"),
    [
        pytest.param(STRANGERS_KEY_FILE, None, "wrong peer", id="another key"),
        pytest.param(None, None, "--identity", id="no key"),
        pytest.param(KEY_FILE, "DE", "says jurisdiction FR", id="another country"),
    ],
)
def test_mismatched_passport_is_refused(data: Path, key: Path | None, jurisdiction: str | None, cause: str) -> None:
    (data / "policy.toml").write_text(suggested_policy(data, "FR"))
    matching = PeerOptions(
        join=[BOOTSTRAP_ADDRESS],
        data=data,
        passport=PASSPORT_FILE,
        identity=KEY_FILE,
        jurisdiction="FR",
        state=Path("state"),
    )
    check_ready(matching)

    with pytest.raises(PassportError, match=cause):
        check_ready(replace(matching, identity=key, jurisdiction=jurisdiction))


def test_refusal_imports_nothing_slow(data: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-c", REFUSAL_WITHOUT_SLOW_IMPORTS_SCRIPT, data], capture_output=True, text=True
    )

    assert process.returncode == 0, process.stderr
    assert "policy.toml" in process.stderr


def test_a_peer_without_data_is_ready_because_the_run_may_provide_text() -> None:
    assert check_ready(PeerOptions(join=[BOOTSTRAP_ADDRESS])) == []


def test_single_problem_is_reported_without_a_list(data: Path) -> None:
    (data / "policy.toml").write_text(suggested_policy(data, "FR"))

    with pytest.raises(TapestryError, match=r"^give an invite, or --join") as refusal:
        check_ready(PeerOptions(join=[], data=data))

    assert not getattr(refusal.value, "__notes__", [])


def test_a_peer_that_ended_early_names_no_shared_base(tmp_path: Path) -> None:
    description = describe_saved_model(tmp_path, round_number=0, exported=None)

    assert description == f"ended before there was a Shared Base in {tmp_path}"


@pytest.mark.parametrize("last_round_seen", [4, 0])
def test_a_peer_without_an_export_names_its_checkpoint(tmp_path: Path, last_round_seen: int) -> None:
    (tmp_path / "snapshots").mkdir()
    save_checkpoint(tmp_path, 4, (np.zeros(3, np.float32),))

    description = describe_saved_model(tmp_path, last_round_seen, exported=None)

    remedy = f"`tapestry export {tmp_path} --out model` writes it for transformers"
    assert description == f"Shared Base of round 4: in {tmp_path}; {remedy}"


def test_a_peer_with_an_export_names_its_folder(tmp_path: Path) -> None:
    description = describe_saved_model(tmp_path, round_number=4, exported=tmp_path / "shared-base")

    assert description == f"Shared Base of round 4: {tmp_path}/shared-base"
