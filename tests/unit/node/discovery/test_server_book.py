"""A state folder remembers where its servers have moved, and believes only what they have signed."""

import os
from contextlib import chdir
from pathlib import Path

import pytest

from peers.running.invites import current_invite, invite_to_dial
from peers.tools.page.mirror import Mirror
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.discovery.server_book import ServerBook
from swarm.node.lifecycle.paths import state_folder_for
from tests.simulation import peer_identity

RUN_ID = "ab" * 32
SERVER = peer_identity(1)
OTHER_PEER = peer_identity(2)


def address(host: str) -> str:
    return f"/dns/{host}.example/tcp/1/p2p/{SERVER.peer_id}"


def statement(*hosts: str) -> wire.Sealed:
    return wire.seal(SERVER, wire.ServerAddresses(RUN_ID, tuple(map(address, hosts))))


def book_after_a_move(state: Path) -> ServerBook:
    state.mkdir(parents=True, exist_ok=True)
    (state / "charter.toml").touch()
    book = ServerBook(state)
    book.learn(statement("old"), RUN_ID)
    book.learn(statement("new"), RUN_ID)
    return book


def test_move_is_remembered_and_leaves_other_servers_alone(tmp_path: Path) -> None:
    book_after_a_move(tmp_path)
    second_server = f"/dns/second.example/tcp/1/p2p/{OTHER_PEER.peer_id}"

    reopened = ServerBook(tmp_path)

    assert reopened.current([address("old"), second_server]) == (address("new"), second_server)
    assert reopened.to_dial([address("old")]) == (address("new"), address("old"))


def test_invite_that_is_newer_than_the_book_stays(tmp_path: Path) -> None:
    assert book_after_a_move(tmp_path).current([address("newer")]) == (address("newer"),)


def test_server_may_move_back(tmp_path: Path) -> None:
    book = book_after_a_move(tmp_path)

    book.learn(statement("old"), RUN_ID)

    assert book.current([address("new")]) == (address("old"),)
    assert book.current([address("old")]) == (address("old"),)


def test_users_own_address_survives_a_restart_of_the_server_in_place(tmp_path: Path) -> None:
    book = ServerBook(tmp_path)
    book.learn(statement("private", "temporary"), RUN_ID)

    book.learn(statement("private"), RUN_ID, failed=[address("router")])

    assert book.current([address("router")]) == (address("router"),)
    assert book.current([address("private"), address("temporary")])[0] == address("private")


@pytest.mark.parametrize(
    "signed",
    [
        pytest.param(wire.Sealed(SERVER.peer_id, statement("a").payload, statement("b").signature), id="forged"),
        pytest.param(wire.seal(OTHER_PEER, wire.ServerAddresses(RUN_ID, (address("a"),))), id="another peer's"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses("cd" * 32, (address("a"),))), id="another run"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses("no hex", (address("a"),))), id="no run"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses(RUN_ID, ("nonsense",))), id="no multiaddr"),
        pytest.param(statement(), id="no address"),
        pytest.param(statement(*map(str, range(MAX_ADDRESSES + 1))), id="too many addresses"),
    ],
)
def test_invalid_statement_is_refused(tmp_path: Path, signed: wire.Sealed) -> None:
    book = book_after_a_move(tmp_path)

    with pytest.raises(ProtocolError):
        book.learn(signed, RUN_ID)

    assert book.current([address("old")]) == (address("new"),)


def test_damaged_book_counts_as_empty(tmp_path: Path) -> None:
    book_after_a_move(tmp_path)
    (tmp_path / "servers").write_bytes(b"\xc1damaged")

    assert ServerBook(tmp_path).current([address("old")]) == (address("old"),)


def test_commands_find_the_book_beside_any_key_or_in_a_default_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    old_invite = Invite(RUN_ID, (address("old"),))
    new_invite = Invite(RUN_ID, (address("new"),))
    book_after_a_move(tmp_path / "berlin")

    assert current_invite(old_invite) == old_invite
    assert current_invite(old_invite, tmp_path / "replaced.key") == new_invite
    with chdir(tmp_path):
        assert current_invite(old_invite, Path("/elsewhere/recovery.key")) == new_invite
    book_after_a_move(state_folder_for(RUN_ID))
    assert current_invite(old_invite) == new_invite
    assert invite_to_dial(old_invite).addresses == (address("new"), address("old"))


def test_newest_book_outweighs_a_backup_beside_it(tmp_path: Path) -> None:
    book_after_a_move(tmp_path / "state").learn(statement("old"), RUN_ID)
    book_after_a_move(tmp_path / "the-backup")
    os.utime(tmp_path / "the-backup/servers", (0, 0))
    moved_back = Invite(RUN_ID, (address("old"),))

    assert current_invite(moved_back, tmp_path / "member.key") == moved_back


def test_page_shows_the_new_invite_as_soon_as_this_machines_peer_knows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    old_invite = Invite(RUN_ID, (address("old"),))
    mirror = Mirror(old_invite, tmp_path / "page", member_key=None, report=print)
    assert mirror.status.invite == encode(old_invite)

    book_after_a_move(state_folder_for(RUN_ID))

    assert mirror.status.invite == encode(Invite(RUN_ID, (address("new"),)))
