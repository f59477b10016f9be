"""Tests that a user's mistakes give one line on stderr and the right exit code, and overwrite nothing."""

import fcntl
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.charter import files
from swarm.charter.needs import with_needs
from swarm.charter.plugins import pin_outer
from swarm.charter.signing import SignedCharter, run_id
from swarm.clock import unix_s
from swarm.identity.key import Identity
from tests.needs import NEEDS_USER_NAMESPACES
from tests.plugins import OuterLion
from tests.processes.charters import write_model_config
from tests.processes.commands import ENVIRONMENT, STAND_IN_TRAINER, run_as_process, run_in_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap
from tests.processes.credentials import DAY_S, TINY_MODEL, Credentials, write_labelled_text
from tests.processes.starting import start_bootstrap

UNKNOWN_PEER_ID = "12D3KooWGRUVh6ZEBGRKcqDWYFX2bmMjxDjwCjYyLYRpFvQSm3rR"
# Exit codes.
FAILED = 1
WRONG_USAGE = 2

PeerCommand = Callable[..., list[object]]


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """The peer's state folder, which does not exist yet."""
    return tmp_path / "state"


@pytest.fixture
def peer_command(credentials: Credentials, bootstrap: Bootstrap, state: Path) -> PeerCommand:
    """A function that returns the arguments of a working `tapestry peer`, with the mistakes that it is given.

    For example, `max_rounds=0` sets `--max-rounds 0`, and `passport=None` leaves out `--passport`. The peer has the
    stand-in trainer, unless `trainer=None` asks for the built-in one.
    """
    ada = credentials.of("ada")
    working_options = {
        "join": bootstrap.start(),
        "data": ada.data,
        "identity": ada.identity,
        "passport": ada.passport,
        "state": state,
        "listen": LOOPBACK,
        "trainer": STAND_IN_TRAINER[1],
    }

    def build(**changes: object) -> list[object]:
        arguments: list[object] = ["peer"]
        for name, value in (working_options | changes).items():
            if value is not None:
                arguments += [f"--{name.replace('_', '-')}", value]
        return arguments

    return build


def error_of(arguments: list[object]) -> str:
    """Run a command that must fail, and return its error message.

    The message must be the last line on stderr, and the only one that begins with "tapestry: ".
    """
    result = run_as_process(*arguments)
    assert result.returncode == FAILED, result.stderr
    *earlier_lines, last_line = result.stderr.splitlines()
    assert last_line.startswith("tapestry: "), result.stderr
    assert not any(line.startswith("tapestry: ") for line in earlier_lines), result.stderr
    assert "Traceback" not in result.stderr + result.stdout
    return last_line


def immediate_error_of(arguments: list[object], *, exit_code: int = FAILED) -> str:
    """Run a command that must fail before it starts anything, and return its error message, which is all it prints."""
    result = run_in_process(*arguments)
    assert result.returncode == exit_code, result.stderr
    assert result.stdout == ""
    assert len(result.stderr.splitlines()) == 1, result.stderr
    assert result.stderr.startswith("tapestry: ")
    return result.stderr


# --- mistakes that are noticed before anything is started -------------------------------------------------------------


@pytest.mark.parametrize(
    ("mistake", "cause"),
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
        ({"weave": 1}, "--weave"),  # no such option
    ],
    ids=lambda value: str(value) if isinstance(value, dict) else "",
)
def test_wrong_usage_of_peer_is_refused_before_anything_starts(
    peer_command: PeerCommand, state: Path, mistake: dict[str, object], cause: str
) -> None:
    error = immediate_error_of(peer_command(**mistake), exit_code=WRONG_USAGE)

    assert cause in error
    assert not state.exists()


def test_data_folder_without_a_policy_is_refused(peer_command: PeerCommand, tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()

    assert "policy.toml" in immediate_error_of(peer_command(data=data))


def test_file_that_the_policy_does_not_label_is_refused(peer_command: PeerCommand, tmp_path: Path) -> None:
    data = write_labelled_text(tmp_path / "data", "x")
    (data / "text.txt").rename(data / "text.jsonl")  # the policy labels only *.txt

    assert "has no label" in immediate_error_of(peer_command(data=data))


def test_data_folder_without_text_is_refused(peer_command: PeerCommand, tmp_path: Path) -> None:
    data = write_labelled_text(tmp_path / "data", "x")
    (data / "text.txt").unlink()
    assert "holds no data" in immediate_error_of(peer_command(data=data))

    # A policy that expects no data set does not help.
    (data / "policy.toml").write_text("version = 2\n")
    immediate_error_of(peer_command(data=data))


def test_damaged_key_file_is_refused_and_kept(peer_command: PeerCommand, state: Path, tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_bytes(b"garbage")
    key.chmod(0o600)

    assert "not an Ed25519 key file" in immediate_error_of(peer_command(identity=key))
    assert key.read_bytes() == b"garbage"
    assert not state.exists()


def test_key_file_that_others_can_read_is_refused(peer_command: PeerCommand, state: Path, tmp_path: Path) -> None:
    key = tmp_path / "key"
    Identity.generate().save(key)
    key.chmod(0o644)

    assert "chmod 600" in immediate_error_of(peer_command(identity=key))
    assert not state.exists()


def test_folder_in_place_of_a_key_file_is_refused(peer_command: PeerCommand, state: Path, tmp_path: Path) -> None:
    assert "is not a file" in immediate_error_of(peer_command(identity=tmp_path))
    assert not state.exists()


def test_passport_of_another_peer_is_refused(
    peer_command: PeerCommand, credentials: Credentials, tmp_path: Path
) -> None:
    passport_of_bo = credentials.passport("bo", tmp_path / "passport")

    assert "wrong peer" in immediate_error_of(peer_command(passport=passport_of_bo))


def test_peer_is_refused_if_it_has_an_expired_passport(
    peer_command: PeerCommand, credentials: Credentials, tmp_path: Path
) -> None:
    yesterday_s = unix_s() - DAY_S
    passport = credentials.passport("ada", tmp_path / "old", now_s=yesterday_s - DAY_S, expires_s=yesterday_s)

    assert "expired" in immediate_error_of(peer_command(passport=passport))


def test_peer_is_refused_if_it_has_a_malformed_passport(peer_command: PeerCommand, tmp_path: Path) -> None:
    garbage = tmp_path / "garbage"
    garbage.write_text("{}")

    assert "passport" in immediate_error_of(peer_command(passport=garbage))


@pytest.mark.parametrize("command", ["weave", "peer --weave", "bootstrap", "passport issue"])
def test_unknown_or_incomplete_commands_point_to_the_help(command: str) -> None:
    assert "--help" in immediate_error_of(list(command.split()), exit_code=WRONG_USAGE)


# --- mistakes that the node notices -----------------------------------------------------------------------------------


def test_peer_without_data_is_refused_by_a_run_without_text(peer_command: PeerCommand) -> None:
    assert "provides no text of its own: give --data" in error_of(peer_command(data=None, trainer=None))


def test_dead_address_is_reported_as_unreachable(peer_command: PeerCommand) -> None:
    dead_address = f"/ip4/127.0.0.1/tcp/1/p2p/{UNKNOWN_PEER_ID}"

    assert f"cannot reach {dead_address}" in error_of(peer_command(join=dead_address))


def test_address_with_a_wrong_peer_id_is_reported_as_unreachable(
    peer_command: PeerCommand, bootstrap: Bootstrap
) -> None:
    without_peer_id = bootstrap.start().rpartition("/")[0]

    assert "cannot reach" in error_of(peer_command(join=f"{without_peer_id}/{UNKNOWN_PEER_ID}"))


def test_missing_passport_is_refused(peer_command: PeerCommand) -> None:
    assert "give --passport" in error_of(peer_command(passport=None))


def test_run_with_another_id_than_requested_is_refused(peer_command: PeerCommand) -> None:
    assert "you asked for" in error_of(peer_command(run_id="0" * 64))


def test_data_too_short_to_train_on_is_refused(peer_command: PeerCommand, tmp_path: Path) -> None:
    data = write_labelled_text(tmp_path / "data", "x")
    (data / "text.txt").write_text("short")

    error = error_of(peer_command(data=data, trainer=None))

    # The text has five bytes and a separator. A sequence needs 32 tokens and the target of the last.
    assert "all text together has 6 tokens; a training sequence needs 33" in error


def test_port_in_use_is_reported(peer_command: PeerCommand, credentials: Credentials, tmp_path: Path) -> None:
    with socket.socket() as other_program:
        other_program.bind(("127.0.0.1", 0))
        other_program.listen()
        address = f"/ip4/127.0.0.1/tcp/{other_program.getsockname()[1]}"

        peer_error = error_of(peer_command(listen=address))
        bootstrap_error = error_of(bootstrap_command(credentials.charter_path, tmp_path, listen=address))

    assert f"cannot listen on {address}" in peer_error
    assert f"cannot listen on {address}" in bootstrap_error


# --- state folders ----------------------------------------------------------------------------------------------------


def read_files(folder: Path) -> dict[Path, bytes]:
    """Return the content of every file below a folder, except the lock, the logs and the files made from logs."""
    contents = {}
    for path in folder.rglob("*"):
        if path.is_file() and path.suffix not in (".jsonl", ".tree", ".log") and path.name != "lock":
            contents[path] = path.read_bytes()
    return contents


def test_state_folder_in_use_is_refused(peer_command: PeerCommand, state: Path) -> None:
    state.mkdir()
    with (state / "lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        assert "another peer is using the state folder" in immediate_error_of(peer_command())


def test_peer_names_a_missing_plugin_and_the_server_continues(cleanup: ExitStack, tmp_path: Path, state: Path) -> None:
    credentials = Credentials(tmp_path / "run")
    credentials.charter = with_needs(replace(credentials.charter, outer=pin_outer(OuterLion())))
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    cleanup.callback(bootstrap.kill)
    options = ["--join", bootstrap.start(), "--state", state, "--listen", LOOPBACK, *STAND_IN_TRAINER]

    error = error_of(["peer", *options, *credentials.of("ada").options()])

    assert "needs the plug-in lion 1" in error
    assert bootstrap.running.is_running


def test_state_folder_of_another_run_is_refused_and_kept(
    peer_command: PeerCommand, credentials: Credentials, state: Path
) -> None:
    state.mkdir()
    other_charter = replace(credentials.charter, run=replace(credentials.charter.run, name="other"))
    credentials.sign(other_charter, state / "charter.toml")
    files_before = read_files(state)

    assert "belongs to another run" in error_of(peer_command())
    assert read_files(state).items() >= files_before.items(), "nothing may be overwritten"


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("charter.toml", "charter.toml is damaged"),
        ("acceptor", "the record of votes in the state folder is corrupted"),
        ("identity.key", "not an Ed25519 key file"),
    ],
)
def test_a_damaged_state_folder_is_refused_and_kept(
    peer_command: PeerCommand, credentials: Credentials, state: Path, name: str, cause: str
) -> None:
    state.mkdir()
    shutil.copy(credentials.charter_path, state / "charter.toml")
    damaged = state / name
    damaged.write_bytes(b"\xffgarbage")
    damaged.chmod(0o600)
    # The key in the state folder is read only if the command names no other.
    command = peer_command(identity=None) if name == "identity.key" else peer_command()

    assert cause in error_of(command)
    assert damaged.read_bytes() == b"\xffgarbage"


def error_on_tiny_disk(arguments: list[object], state: Path) -> str:
    """Run a command that must fail with its state folder on a file system of 48 kB, and return its last line."""
    command = shlex.join([sys.executable, "-m", "peers", *map(str, arguments)])
    script = f"mkdir -p {state} && mount -t tmpfs -o size=48k none {state} && {command}"
    result = subprocess.run(
        ["unshare", "-rm", "sh", "-c", script],
        capture_output=True,
        text=True,
        env=ENVIRONMENT,
        timeout=120,
        check=False,
    )
    assert result.returncode == FAILED, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    return result.stderr.splitlines()[-1]


@NEEDS_USER_NAMESPACES
def test_full_disk_is_reported_in_one_line(peer_command: PeerCommand, state: Path) -> None:
    # The peer notices in advance that the disk is too small.
    assert " of disk, and this machine has " in error_on_tiny_disk(peer_command(trainer=None), state)

    # If it is told to start anyway, it fills the disk.
    error = error_on_tiny_disk([*peer_command(), "--anyway"], state)
    assert error.startswith("tapestry: cannot write")
    assert "No space left on device. Free some space on that disk" in error


def test_unwritable_state_folder_is_reported(peer_command: PeerCommand, tmp_path: Path) -> None:
    not_a_folder = tmp_path / "file"
    not_a_folder.write_text("")

    assert "cannot use the state folder" in immediate_error_of(peer_command(state=not_a_folder / "state"))


# --- charters ---------------------------------------------------------------------------------------------------------


def bootstrap_command(charter: Path, folder: Path, listen: str = LOOPBACK) -> list[object]:
    return ["bootstrap", "--charter", charter, "--state", folder / "server", "--listen", listen]


def charter_new_command(credentials: Credentials, config: Path) -> list[object]:
    """Return the arguments that write the charter of a run with one member beside the model's `config`."""
    arguments: list[object] = ["charter", "new", config.with_name("run.toml"), "--config", config, "--name", "x"]
    arguments += ["--region", "eu=DE", "--member", f"ada={credentials.members['ada'].peer_id}"]
    arguments += ["--founder", credentials.founder.peer_id, "--genesis", credentials.peers["ada"].peer_id]
    return arguments


def test_bootstrap_node_refuses_an_unsigned_charter(credentials: Credentials, tmp_path: Path) -> None:
    charter = tmp_path / "charter.toml"
    files.write(charter, SignedCharter(charter=credentials.charter))

    assert "signature" in immediate_error_of(bootstrap_command(charter, tmp_path))


def test_bootstrap_node_refuses_an_old_charter(credentials: Credentials, tmp_path: Path) -> None:
    run_of_1970 = replace(credentials.charter.run, created=1, expires=2)
    charter = credentials.sign(replace(credentials.charter, run=run_of_1970), tmp_path / "charter.toml")

    assert "expired" in immediate_error_of(bootstrap_command(charter, tmp_path))


def test_bootstrap_node_refuses_a_charter_that_is_not_toml(tmp_path: Path) -> None:
    charter = tmp_path / "charter.toml"
    charter.write_text("a charter?")

    assert "not TOML" in immediate_error_of(bootstrap_command(charter, tmp_path))


def test_bootstrap_node_refuses_a_missing_charter(tmp_path: Path) -> None:
    command = bootstrap_command(tmp_path / "nowhere.toml", tmp_path)

    assert "does not exist" in immediate_error_of(command, exit_code=WRONG_USAGE)


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (TINY_MODEL | {"num_attention_heads": 3}, "transformers refuses the model config"),
        (TINY_MODEL | {"model_type": "no-such-model"}, "transformers refuses the model config"),
        ({"vocab_size": 256}, "model_type"),
    ],
    ids=["heads do not divide the width", "unknown type", "no type"],
)
def test_model_config_that_transformers_rejects_is_refused(
    credentials: Credentials, tmp_path: Path, config: dict[str, object], cause: str
) -> None:
    config_path = tmp_path / "model.json"
    config_path.write_text(json.dumps(config))

    assert cause in immediate_error_of(charter_new_command(credentials, config_path))
    assert os.listdir(tmp_path) == ["model.json"]


def test_impossible_weight_cap_is_refused(credentials: Credentials, tmp_path: Path) -> None:
    """The only member cannot be limited to half of a round's weight."""
    command = charter_new_command(credentials, write_model_config(tmp_path))

    assert "100 %" in immediate_error_of([*command, "--cap-percent", 50])
    assert os.listdir(tmp_path) == ["model.json"]


def test_ctrl_c_ends_a_bootstrap_node_cleanly(credentials: Credentials, cleanup: ExitStack, tmp_path: Path) -> None:
    server = start_bootstrap(cleanup, tmp_path / "server", credentials.charter_path)
    wait_for("the bootstrap node", lambda: "Ctrl+C to stop" in server.stdout)

    assert server.end(signal.SIGINT) == 0, server.stderr
    assert "Traceback" not in server.stderr
