"""The commands that make, sign and verify keys, charters and passports, with their refusals and exit codes.

A charter is valid once a threshold of its *founders* has signed it. A *passport* is a member's signed statement that a
peer belongs to it. `test_charter_new.py` covers the writing of a charter.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarm.charter import files
from swarm.charter.signing import SignedCharter, run_id
from swarm.clock import unix_s
from swarm.identity.key import Identity
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_for_json

DAY_S = 86_400
CHARTER = Path("charter.toml")
PASSPORT = Path("peer.passport")
VERIFY_PASSPORT = ("passport", "verify", PASSPORT, "--charter", CHARTER)
HELP_WITHOUT_SLOW_IMPORTS_SCRIPT = """
import sys
from peers.cli import main

sys.argv = ["tapestry", "--help"]
try:
    main()
except SystemExit as end:
    assert not end.code, end.code
slow_imports = {"torch", "numpy", "hivemind", "transformers", "matplotlib"} & set(sys.modules)
assert not slow_imports, slow_imports
"""


@pytest.fixture
def unsigned_charter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder with keys, a charter that two of its founders must still sign, and an expired one."""
    monkeypatch.chdir(tmp_path)
    expired = samples.charter()
    now_s = int(unix_s())
    files.write(
        CHARTER, SignedCharter(charter=change_charter(expired, run={"created": now_s, "expires": now_s + DAY_S}))
    )
    files.write(Path("expired.toml"), samples.signed_charter(expired, *samples.FOUNDERS))
    samples.FOUNDERS[0].save(Path("founder1.key"))
    samples.FOUNDERS[1].save(Path("founder2.key"))
    samples.ADA.save(Path("member.key"))
    samples.STRANGER.save(Path("stranger.key"))


@pytest.fixture
def signed_charter(unsigned_charter: None) -> None:
    tapestry("charter", "sign", CHARTER, "--identity", "founder1.key")
    tapestry("charter", "sign", CHARTER, "--identity", "founder2.key")


def test_a_new_key_prints_its_peer_id(tmp_path: Path) -> None:
    key = tmp_path / "key"

    peer_id = tapestry("keys", "new", key).strip()

    assert peer_id == Identity.load(key).peer_id
    assert run_for_json("keys", "show", key) == {"peer_id": peer_id, "file": str(key)}


def test_key_commands_refuse_bad_paths(tmp_path: Path) -> None:
    tapestry("keys", "new", tmp_path / "key")

    assert "exists already" in expect_refusal("keys", "new", tmp_path / "key")
    assert "does not exist" in expect_usage_error("keys", "new", tmp_path / "nowhere" / "key")
    assert "does not exist" in expect_usage_error("keys", "show", tmp_path / "other")


def test_a_key_that_others_can_read_is_refused(tmp_path: Path) -> None:
    tapestry("keys", "new", tmp_path / "key")
    (tmp_path / "key").chmod(0o644)

    assert "chmod 600" in expect_refusal("keys", "show", tmp_path / "key")


@pytest.mark.parametrize("line", ["", "weave", "keys", "keys new", "keys new a b", "--weave", "keys new a --weave"])
def test_wrong_syntax_is_one_line_and_exit_2(line: str) -> None:
    assert "--help" in expect_usage_error(*line.split())


def test_ctrl_c_exits_1_with_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def press_ctrl_c() -> Identity:
        raise KeyboardInterrupt

    monkeypatch.setattr(Identity, "generate", press_ctrl_c)

    assert expect_refusal("keys", "new", tmp_path / "key") == "tapestry: interrupted\n"


def test_help_loads_nothing_slow() -> None:
    argv = [sys.executable, "-c", HELP_WITHOUT_SLOW_IMPORTS_SCRIPT]

    process = subprocess.run(argv, capture_output=True, text=True, env=os.environ | {"COLUMNS": "100"})

    assert process.returncode == 0, process.stderr
    assert "charter" in process.stdout


@pytest.mark.usefixtures("unsigned_charter")
def test_charter_is_valid_once_enough_founders_have_signed() -> None:
    assert "has 0" in expect_refusal("charter", "verify", CHARTER)

    assert run_for_json("charter", "sign", CHARTER, "--identity", "founder1.key")["signatures"] == 1
    assert "has 1" in expect_refusal("charter", "verify", CHARTER)
    assert "not one of" in expect_refusal("charter", "sign", CHARTER, "--identity", "stranger.key")

    tapestry("charter", "sign", CHARTER, "--identity", "founder2.key")
    assert tapestry("charter", "verify", CHARTER).strip() == run_id(files.read(CHARTER).charter)
    report = run_for_json("charter", "verify", CHARTER)
    assert report["valid"] is True
    assert report["signatures"] == 2
    assert report["threshold"] == 2


@pytest.mark.usefixtures("signed_charter")
def test_a_tampered_expired_or_missing_charter_is_refused() -> None:
    Path("tampered.toml").write_text(CHARTER.read_text().replace("inner_steps = 10", "inner_steps = 11"))

    assert "has 0" in expect_refusal("charter", "verify", "tampered.toml")
    assert "expired" in expect_refusal("charter", "verify", "expired.toml")
    assert "does not exist" in expect_usage_error("charter", "verify", "none.toml")


@pytest.mark.usefixtures("unsigned_charter")
def test_control_characters_in_a_charter_never_reach_the_terminal() -> None:
    unknown_key_with_escape = '"\\u001b[31mred" = 1\n'
    CHARTER.write_text(unknown_key_with_escape + CHARTER.read_text())

    assert "\x1b" not in expect_refusal("charter", "verify", CHARTER)


@pytest.mark.usefixtures("signed_charter")
def test_charter_show_warns_about_surprising_settings() -> None:
    output = tapestry("charter", "show", CHARTER)

    assert "single updates may cross borders" in output
    assert "Note: single_update_may_cross is set" in output
    for expected in ("spring", "DE (Germany), FR (France)", samples.ADA.peer_id, "2 valid, 2 needed"):
        assert expected in output


@pytest.mark.usefixtures("unsigned_charter")
def test_charter_show_describes_an_invalid_charter_too() -> None:
    report = run_for_json("charter", "show", "expired.toml")

    assert report["valid"] is False
    assert report["cause"] == "the charter of run spring has expired"
    assert report["warnings"]


def issue_passport_argv(
    *, charter: Path | str = CHARTER, key: str = "member.key", peer: str = samples.PEERS[0].peer_id, country: str = "DE"
) -> list[object]:
    return [
        "passport",
        "issue",
        PASSPORT,
        "--charter",
        charter,
        "--identity",
        key,
        "--peer",
        peer,
        "--jurisdiction",
        country,
    ]


@pytest.mark.usefixtures("signed_charter")
def test_a_member_admits_a_peer() -> None:
    issued = run_for_json(*issue_passport_argv())

    verified = run_for_json(*VERIFY_PASSPORT)

    assert verified["digest"] == issued["digest"]
    assert verified["member"] == "Ada"
    assert verified["region"] == "eu"
    assert verified["valid"] is True
    assert "valid: " in tapestry(*VERIFY_PASSPORT)


@pytest.mark.usefixtures("signed_charter")
def test_passport_issue_refuses_invalid_input() -> None:
    assert "not the key of a member" in expect_refusal(*issue_passport_argv(key="stranger.key"))
    assert "no region" in expect_refusal(*issue_passport_argv(country="US"))
    assert "did you mean DE (Germany)" in expect_usage_error(*issue_passport_argv(country="Germny"))
    assert "--peer" in expect_usage_error(*issue_passport_argv(peer="QmNobody"))
    assert "expired" in expect_refusal(*issue_passport_argv(charter="expired.toml"))
    assert not PASSPORT.exists()


@pytest.mark.usefixtures("signed_charter")
def test_a_passport_is_not_overwritten() -> None:
    tapestry(*issue_passport_argv())

    assert "exists already" in expect_usage_error(*issue_passport_argv())


@pytest.mark.usefixtures("signed_charter")
def test_a_tampered_or_empty_passport_is_refused() -> None:
    tapestry(*issue_passport_argv(country="DE"))

    PASSPORT.write_bytes(PASSPORT.read_bytes().replace(b'"DE"', b'"FR"'))
    assert "bad_signature" in expect_refusal(*VERIFY_PASSPORT)

    PASSPORT.write_bytes(b"{}")
    expect_refusal(*VERIFY_PASSPORT)
