"""Tests how `tapestry run` commands find the invite and the key. The visit to the run is replaced by a recorder."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from peers.cli.run import ban, expel, finish, members, rekey, restart, set_, sign, trust
from peers.cli.run.visit import Outcome
from peers.running.invites import sign_command
from swarm.charter import epochs, proposal
from swarm.charter.epochs import Rules
from swarm.charter.proposal import new_key_change
from swarm.identity.key import Identity
from swarm.net.invite import decode
from swarm.node.lifecycle.paths import state_folder_for
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.peers.cli.invoking import USAGE_ERROR, expect_usage_error, run_command
from tests.unit.peers.cli.local_folders import LocalFolders

PEER = peer_identity(1).peer_id
STRANGER = MEMBER_KEYS[3]


@dataclass
class Visited(BaseException):
    """Ends a command at its first visit."""

    invite: str
    key_file: Path
    arguments: tuple[object, ...]


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in an empty folder, on a machine without state folders or a network."""

    def record(invite: str, key_file: Path, _: object, work: Callable[..., Outcome]) -> None:
        raise Visited(invite, key_file.resolve(), work.args if isinstance(work, partial) else ())

    for module in (ban, expel, finish, members, rekey, restart, set_, sign, trust):
        monkeypatch.setattr(module, "visit_run", record)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


@pytest.fixture
def started() -> LocalFolders:
    """A run as `tapestry start` leaves it."""
    run = LocalFolders("tides")
    run.write_charter(Path("run"))
    run.write_invite(Path("run/server"))
    MEMBER_KEYS[0].save(Path("run-founder.key"))
    return run


def visit_of(*argv: object) -> Visited:
    with pytest.raises(Visited) as raised:
        run_command("run", *argv)
    return raised.value


def refusal_of(*argv: object) -> str:
    return run_command("run", *argv, code=USAGE_ERROR).stderr


def join_as_member(run: LocalFolders, state: Path, key: Identity) -> Path:
    run.write_state(state)
    key_file = Path(f"{state.resolve()}-member.key")
    key.save(key_file)
    return key_file


@pytest.mark.parametrize(
    "line",
    [
        "finish",
        "set --days 1",
        "trust attic-tower",
        f"trust {PEER}",
        "ban attic-tower",
        f"ban {PEER} attic-tower",
        "invite lyon=FR",
        "leave",
        "expel lyon",
        "recover",
        "rollback",
        "rekey --new new.key",
        "sign",
    ],
)
def test_command_does_the_same_with_and_without_invite_and_key(line: str, started: LocalFolders) -> None:
    command, *arguments = line.split()
    typed = visit_of(command, started.invite, "--identity", "run-founder.key", *arguments)

    for given in ((), (started.invite,), ("--identity", "run-founder.key")):
        found = visit_of(command, *given, *arguments)
        assert found.invite == typed.invite == started.invite
        assert found.key_file == typed.key_file
        assert found.arguments[:2] == typed.arguments[:2]


def test_command_says_what_it_has_found(started: LocalFolders, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restart, "visit_run", lambda *_: Outcome({"head": 3}))

    found = run_command("run", "rollback", "--json")
    typed = run_command("run", "rollback", started.invite, "--identity", "run-founder.key")

    assert found.stderr == f"using run tides ({started.rules.run_id[:8]}) and the key run-founder.key\n"
    assert found.stdout == '{"head":3}\n'
    assert typed.stderr == ""


@pytest.mark.parametrize("command", ["trust", "ban", "invite"])
def test_invite_alone_is_not_taken_for_a_name(command: str, started: LocalFolders) -> None:
    assert "missing argument" in expect_usage_error("run", command, started.invite)


def test_sign_takes_a_file_in_place_of_the_invite(started: LocalFolders) -> None:
    amendment = make_amendment(started.rules, MEMBER_KEYS[:1], training={"inner_lr": 0.01})
    Path("change").write_bytes(amendment)

    assert visit_of("sign", "change").arguments == (proposal.decode(amendment), Path("change"))
    assert "does not exist" in expect_usage_error("run", "sign", "absent.jsonl")


def test_commands_work_inside_the_runs_folder_and_ignore_its_nodes_keys(
    started: LocalFolders, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_file = Path("run-founder.key").resolve()
    monkeypatch.chdir("run")
    MEMBER_KEYS[1].save(Path("opening.key"))

    assert visit_of("finish").key_file == key_file


def test_runs_in_which_this_machine_only_volunteers_do_not_count() -> None:
    own, other = LocalFolders("tides"), LocalFolders("winds")
    key_file = join_as_member(own, state_folder_for(own.rules.run_id), MEMBER_KEYS[1])
    other.write_state(state_folder_for(other.rules.run_id))

    visit = visit_of("sign")

    assert visit.invite == own.invite
    assert visit.key_file == key_file


def test_key_leads_to_the_state_folder_beside_it(tmp_path: Path) -> None:
    run = LocalFolders("tides")
    key_file = join_as_member(run, tmp_path / "volume/state", MEMBER_KEYS[1])

    assert "found no run" in expect_usage_error("run", "sign")
    assert visit_of("sign", "--identity", key_file).invite == run.invite


def test_several_keys_are_named_and_copies_count_once(started: LocalFolders) -> None:
    shutil.copy("run-founder.key", "backup.key")
    assert visit_of("finish").key_file.name == "run-founder.key"

    join_as_member(started, Path("lyon"), MEMBER_KEYS[1])
    refusal = refusal_of("finish")

    assert "--identity run-founder.key\n" in refusal
    assert "--identity lyon-member.key\n" in refusal
    assert visit_of("recover").key_file.name == "run-founder.key", "only founders recover a run"


def test_runs_with_the_same_key_are_named_with_their_invites(started: LocalFolders) -> None:
    other = LocalFolders("winds")
    other.write_state(Path("winds"))

    refusal = refusal_of("finish", "--identity", "run-founder.key")

    assert started.invite in refusal
    assert other.invite in refusal


def test_run_whose_server_is_elsewhere_needs_the_invite_and_is_not_passed_over(started: LocalFolders) -> None:
    shutil.rmtree("run/server")
    assert "add the invite" in expect_usage_error("run", "finish")
    assert visit_of("finish", started.invite).key_file.name == "run-founder.key"

    other = LocalFolders("winds")
    join_as_member(other, Path("winds"), MEMBER_KEYS[1])
    assert "several runs or keys" in refusal_of("finish")


def test_file_with_the_usual_name_must_hold_a_members_key(started: LocalFolders) -> None:
    Path("run-founder.key").unlink()
    STRANGER.save(Path("run-founder.key"))
    Path("tls.key").write_text("-----BEGIN PRIVATE KEY-----")

    refusal = refusal_of("finish")

    assert f"run-founder.key: {STRANGER.peer_id} is no member" in refusal
    assert "tls.key" not in refusal
    assert "found no run that has" in refusal_of("finish", "--identity", "run-founder.key")


def test_replaced_key_gives_way_to_the_new_one() -> None:
    run = LocalFolders("tides")
    join_as_member(run, Path("lyon"), MEMBER_KEYS[1])
    new_key = Identity.generate()
    new_key.save(Path("lyon-new.key"))
    run.write_document(Path("lyon"), _key_change(run.rules, MEMBER_KEYS[1], new_key))

    assert visit_of("sign").key_file.name == "lyon-new.key"


def _key_change(rules: Rules, old: Identity, new: Identity) -> bytes:
    history = rules.history_with(old.peer_id)
    assert history is not None
    signed = new_key_change(rules, history, old, key=new, term=0)
    return epochs.encode(signed)


def test_damaged_folders_are_skipped_and_all_saved_addresses_are_dialled(started: LocalFolders) -> None:
    Path("broken").mkdir()
    Path("broken/charter.toml").write_text("[run")
    Path("broken/invite").write_bytes(b"\xff")
    started.write_invite(Path("run/peer"), port=4002)

    assert len(decode(visit_of("finish").invite).addresses) == 2


def test_screens_suggest_only_the_arguments_that_signing_needs() -> None:
    run = LocalFolders("tides")
    default_key = join_as_member(run, state_folder_for(run.rules.run_id), MEMBER_KEYS[1])
    other_key = join_as_member(run, Path("lyon"), MEMBER_KEYS[2])

    assert sign_command(run.invite, default_key) == "tapestry run sign"
    assert sign_command(run.invite, other_key) == f"tapestry run sign --identity {other_key}"
    assert sign_command(run.invite, "KEY") == f"tapestry run sign {run.invite} --identity KEY"
