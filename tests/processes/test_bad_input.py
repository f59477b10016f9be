"""Tests that users' mistakes give one line on stderr and the right exit code, and overwrite nothing."""

import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.clock import unix_s
from swarm.identity.key import Identity
from tests.processes.commands import ENVIRONMENT, RunningCommand, run_as_process, run_in_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import TINY_MODEL, Credentials, write_labelled_text

NOBODY = "12D3KooWGRUVh6ZEBGRKcqDWYFX2bmMjxDjwCjYyLYRpFvQSm3rR"
WRONG_USAGE = 2
FAILED = 1


def contents(folder: Path) -> dict[str, bytes]:
    """Every file below a folder, without the append-only logs and the files made from them."""
    logs = (".jsonl", ".tree", ".log")
    paths = (path for path in folder.rglob("*") if path.is_file() and path.suffix not in logs and path.name != "lock")
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def refused(code: int, *words: object) -> str:
    """The cause that a command gives: the last line, and the only one that begins with "tapestry: "."""
    done = run_as_process(*words)
    lines = done.stderr.splitlines()
    assert done.returncode == code, (done.returncode, done.stderr)
    assert [line.startswith("tapestry: ") for line in lines] == [False] * (len(lines) - 1) + [True], done.stderr
    assert "Traceback" not in done.stderr + done.stdout
    return lines[-1]


def refused_at_once(
    code: int, *words: object, run: Callable[..., subprocess.CompletedProcess[str]] = run_as_process
) -> str:
    """The same for mistakes that are noticed before anything starts: nothing else is printed at all."""
    done = run(*words)
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (code, "", 1), done.stderr
    assert done.stderr.startswith("tapestry: ")
    return done.stderr


@pytest.fixture
def join(bootstrap: Bootstrap) -> str:
    return bootstrap.start()


@pytest.fixture
def peer_words(credentials: Credentials, join: str, tmp_path: Path) -> dict[str, object]:
    """A command line that works."""
    ada = credentials.of("ada")
    return {
        "--join": join,
        "--data": ada.data,
        "--identity": ada.identity,
        "--passport": ada.passport,
        "--state": tmp_path / "state",
        "--listen": LOOPBACK,
    }


def peer(words: dict[str, object], **changes: object) -> list[object]:
    """The command line with some options changed; None leaves one out."""
    changed = words | {f"--{key.replace('_', '-')}": value for key, value in changes.items()}
    return ["peer", *(part for option, value in changed.items() if value is not None for part in (option, value))]


# --- what is noticed before anything is started -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"join": "not-a-multiaddr"}, "is not a multiaddr"),
        ({"join": "/ip4/127.0.0.1/tcp/1"}, "does not name the peer to join"),
        ({"join": "/ip4/127.0.0.1/tcp/1/p2p/QmNobody"}, "multiaddr"),
        ({"join": None}, "--join"),
        ({"listen": "/dns4/example.org/tcp/1"}, "cannot listen on"),
        ({"data": "nowhere"}, "data folder nowhere does not exist"),
        ({"policy": "nowhere.toml"}, "policy file nowhere.toml does not exist"),
        ({"identity": "nowhere.key"}, "nowhere.key does not exist"),
        ({"passport": "nowhere.json"}, "nowhere.json does not exist"),
        ({"max_rounds": 0}, "--max-rounds"),
        ({"max_rounds": "ten"}, "--max-rounds"),
        ({"weave": 1}, "--weave"),
    ],
    ids=lambda value: str(value) if isinstance(value, dict) else "",
)
def test_wrong_usage_of_peer_is_refused_before_anything_starts(
    peer_words: dict[str, object], changes: dict[str, object], cause: str
) -> None:
    assert cause in refused_at_once(WRONG_USAGE, *peer(peer_words, **changes), run=run_in_process)
    assert not Path(str(peer_words["--state"])).exists()


def test_unusable_data_is_refused(peer_words: dict[str, object], tmp_path: Path) -> None:
    assert "provides no text of its own: give --data" in refused(FAILED, *peer(peer_words, data=None))
    folder = tmp_path / "data"
    folder.mkdir()
    assert "policy.toml" in refused_at_once(FAILED, *peer(peer_words, data=folder))
    folder.rmdir()
    write_labelled_text(folder, "x")
    (folder / "text.txt").rename(folder / "text.jsonl")
    assert "has no label" in refused_at_once(FAILED, *peer(peer_words, data=folder))
    (folder / "text.jsonl").unlink()
    assert "holds no data" in refused_at_once(FAILED, *peer(peer_words, data=folder))
    (folder / "policy.toml").write_text("version = 2\n")
    refused_at_once(FAILED, *peer(peer_words, data=folder))


def test_unusable_identity_files_are_refused(peer_words: dict[str, object], tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_bytes(b"garbage")
    key.chmod(0o600)
    assert "not an Ed25519 key file" in refused_at_once(FAILED, *peer(peer_words, identity=key))
    assert key.read_bytes() == b"garbage"
    Identity.generate().save(tmp_path / "open.key")
    (tmp_path / "open.key").chmod(0o644)
    assert "chmod 600" in refused_at_once(FAILED, *peer(peer_words, identity=tmp_path / "open.key"))
    assert "is not a file" in refused_at_once(FAILED, *peer(peer_words, identity=tmp_path))
    assert not Path(str(peer_words["--state"])).exists()


@pytest.mark.parametrize("words", [("weave",), ("peer", "--weave"), ("bootstrap",), ("passport", "issue")])
def test_unknown_commands_and_options_point_to_the_help(words: tuple[str, ...]) -> None:
    assert "--help" in refused_at_once(WRONG_USAGE, *words)


# --- what the node notices --------------------------------------------------------------------------------------------


def test_dead_address_or_wrong_peer_id_is_reported_as_unreachable(peer_words: dict[str, object], join: str) -> None:
    dead = f"/ip4/127.0.0.1/tcp/1/p2p/{NOBODY}"
    assert f"cannot reach {dead}" in refused(FAILED, *peer(peer_words, join=dead))
    somebody_else = join.rpartition("/")[0] + f"/{NOBODY}"
    assert "cannot reach" in refused(FAILED, *peer(peer_words, join=somebody_else))


def test_missing_foreign_expired_or_malformed_passport_is_refused(
    peer_words: dict[str, object], credentials: Credentials, tmp_path: Path
) -> None:
    day_s = 86_400.0
    assert "give --passport" in refused(FAILED, *peer(peer_words, passport=None))
    foreign = credentials.passport("bo", tmp_path / "foreign")
    assert "wrong peer" in refused(FAILED, *peer(peer_words, passport=foreign))
    now_s = unix_s()
    expired = credentials.passport("ada", tmp_path / "expired", now_s=now_s - 2 * day_s, expires_s=now_s - day_s)
    assert "expired" in refused(FAILED, *peer(peer_words, passport=expired))
    (tmp_path / "garbage").write_text("{}")
    assert "passport" in refused(FAILED, *peer(peer_words, passport=tmp_path / "garbage"))


def test_run_with_another_id_than_requested_is_refused(peer_words: dict[str, object]) -> None:
    assert "you asked for" in refused(FAILED, *peer(peer_words, run_id="0" * 64))


def test_data_too_short_to_train_on_is_refused(peer_words: dict[str, object], tmp_path: Path) -> None:
    folder = write_labelled_text(tmp_path / "data", "x")
    (folder / "text.txt").write_text("short")
    cause = refused(FAILED, *peer(peer_words, data=folder))
    assert "all text together has 6 tokens; a training sequence needs 33" in cause


def test_port_in_use_is_reported(
    peer_words: dict[str, object], credentials: Credentials, bootstrap: Bootstrap, tmp_path: Path
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        listen = f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"
        assert f"cannot listen on {listen}" in refused(FAILED, *peer(peer_words, listen=listen))
        argv = ("bootstrap", "--charter", credentials.charter_path, "--state", tmp_path / "b", "--listen", listen)
        assert f"cannot listen on {listen}" in refused(FAILED, *argv)


# --- state folders ----------------------------------------------------------------------------------------------------


def test_state_folder_in_use_or_of_another_run_is_refused(
    peer_words: dict[str, object], credentials: Credentials, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    state.mkdir()
    with (state / "lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "another peer is using the state folder" in refused(FAILED, *peer(peer_words))
    other = msgspec.structs.replace(
        credentials.charter, run=msgspec.structs.replace(credentials.charter.run, name="other")
    )
    credentials.sign(other, state / "charter.toml")
    before = contents(state)
    assert "belongs to another run" in refused(FAILED, *peer(peer_words))
    assert contents(state).items() >= before.items(), "nothing is overwritten"


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("charter.toml", "charter.toml is damaged"),
        ("acceptor", "the record of votes in the state folder is corrupted"),
        ("identity.key", "not an Ed25519 key file"),
    ],
)
def test_a_damaged_state_folder_is_refused_and_kept(
    peer_words: dict[str, object], credentials: Credentials, tmp_path: Path, name: str, cause: str
) -> None:
    state = tmp_path / "state"
    state.mkdir()
    shutil.copy(credentials.charter_path, state / "charter.toml")
    (state / name).write_bytes(b"\xffgarbage")
    (state / name).chmod(0o600)
    changes: dict[str, object] = {"identity": None} if name == "identity.key" else {}
    assert cause in refused(FAILED, *peer(peer_words, **changes))
    assert (state / name).read_bytes() == b"\xffgarbage"


def test_full_disk_is_reported_in_one_line(peer_words: dict[str, object]) -> None:
    """A state folder on a tiny file system of its own. Its files stay, and one line names the cause."""
    words = " ".join(f"'{word}'" for word in peer(peer_words))
    state = peer_words["--state"]
    probe = subprocess.run(["unshare", "-rm", "mount", "-t", "tmpfs", "none", "/mnt"], capture_output=True, check=False)
    if probe.returncode != 0:
        pytest.skip("the kernel lets nobody mount in a namespace of their own here")

    def said(more: str) -> str:
        """The last line on standard error."""
        script = (
            f"mkdir -p {state} && mount -t tmpfs -o size=48k none {state} && {sys.executable} -m peers {words} {more}"
        )
        done = subprocess.run(
            ["unshare", "-rm", "sh", "-c", script],
            capture_output=True,
            text=True,
            env=ENVIRONMENT,
            timeout=120,
            check=False,
        )
        assert done.returncode == FAILED, done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done.stderr.splitlines()[-1]

    assert " of disk, and this machine has " in said("")
    full = said("--anyway")
    assert full.startswith("tapestry: cannot write")
    assert "No space left on device" in full


def test_unwritable_state_folder_is_reported(peer_words: dict[str, object], tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert "cannot use the state folder" in refused(FAILED, *peer(peer_words, state=tmp_path / "file" / "state"))


# --- charters ---------------------------------------------------------------------------------------------------------


def test_bootstrap_node_refuses_invalid_charters(credentials: Credentials, tmp_path: Path) -> None:
    def refusal(charter: Path, code: int = FAILED) -> str:
        return refused_at_once(code, "bootstrap", "--charter", charter, "--state", tmp_path / "b", "--listen", LOOPBACK)

    unsigned = tmp_path / "unsigned.toml"
    files.write(unsigned, SignedCharter(charter=credentials.charter))
    assert "signature" in refusal(unsigned)
    run = msgspec.structs.replace(credentials.charter.run, created=1, expires=2)
    assert "expired" in refusal(
        credentials.sign(msgspec.structs.replace(credentials.charter, run=run), tmp_path / "old.toml")
    )
    (tmp_path / "garbage.toml").write_text("a charter?")
    assert "not TOML" in refusal(tmp_path / "garbage.toml")
    assert "does not exist" in refusal(tmp_path / "nowhere.toml", WRONG_USAGE)


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (TINY_MODEL | {"num_attention_heads": 3}, "transformers refuses the model config"),
        (TINY_MODEL | {"model_type": "no-such-model"}, "transformers refuses the model config"),
        ({"vocab_size": 256}, "model_type"),
    ],
)
def test_model_config_that_transformers_rejects_is_refused(
    credentials: Credentials, tmp_path: Path, config: dict[str, object], cause: str
) -> None:
    (tmp_path / "model.json").write_text(json.dumps(config))
    ada = credentials.members["ada"].peer_id
    argv = ["--config", tmp_path / "model.json", "--name", "x", "--region", "eu=DE", "--member", f"ada={ada}"]
    argv += ["--founder", credentials.founder.peer_id, "--genesis", credentials.peers["ada"].peer_id]
    assert cause in refused_at_once(FAILED, "charter", "new", tmp_path / "run.toml", *argv, run=run_in_process)
    assert sorted(os.listdir(tmp_path)) == ["model.json"]


def test_impossible_weight_cap_is_refused(credentials: Credentials, tmp_path: Path) -> None:
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    ada = credentials.members["ada"].peer_id
    argv = ["--config", tmp_path / "model.json", "--name", "x", "--region", "eu=DE", "--member", f"ada={ada}"]
    argv += [
        "--founder",
        credentials.founder.peer_id,
        "--genesis",
        credentials.peers["ada"].peer_id,
        "--cap-percent",
        50,
    ]
    assert "100 %" in refused_at_once(FAILED, "charter", "new", tmp_path / "run.toml", *argv)
    assert sorted(os.listdir(tmp_path)) == ["model.json"]


def test_ctrl_c_ends_a_bootstrap_node_cleanly(credentials: Credentials, tmp_path: Path) -> None:
    node = RunningCommand(
        *("bootstrap", "--charter", credentials.charter_path, "--state", tmp_path / "b", "--listen", LOOPBACK),
    )
    wait_for("the bootstrap node", lambda: "Ctrl+C to stop" in node.stdout)
    assert node.end(signal.SIGINT) == 0, node.stderr
    assert "Traceback" not in node.stderr
