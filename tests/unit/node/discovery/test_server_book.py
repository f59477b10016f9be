"""A state folder remembers where its servers have moved, and believes only what they have signed."""

from pathlib import Path

import pytest

from peers.running.invites import current_invite
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.invite import MAX_ADDRESSES, Invite
from swarm.node.discovery.server_book import ServerBook
from swarm.node.lifecycle.paths import state_folder_for
from tests.simulation import peer_identity

RUN_ID = "ab" * 32
SERVER = peer_identity(1)
OTHER_PEER = peer_identity(2)


def address(host: str) -> str:
    return f"/dns/{host}.example/tcp/1/p2p/{SERVER.peer_id}"


def statement(*hosts: str, at: float = 1.0) -> wire.Sealed:
    return wire.seal(SERVER, wire.ServerAddresses(RUN_ID, tuple(map(address, hosts)), at))


def book_after_a_move(state: Path) -> ServerBook:
    state.mkdir(parents=True, exist_ok=True)
    book = ServerBook(state)
    book.learn(statement("old", at=1.0), RUN_ID, is_first_hand=True)
    book.learn(statement("new", at=2.0), RUN_ID, is_first_hand=False)
    return book


def test_move_is_remembered_and_leaves_other_servers_alone(tmp_path: Path) -> None:
    book_after_a_move(tmp_path)
    second_server = f"/dns/second.example/tcp/1/p2p/{OTHER_PEER.peer_id}"

    reopened = ServerBook(tmp_path)

    assert reopened.current([address("old"), second_server]) == (address("new"), second_server)
    assert reopened.to_dial([address("old")]) == (address("new"), address("old"))


def test_invite_that_is_newer_than_the_book_stays(tmp_path: Path) -> None:
    assert book_after_a_move(tmp_path).current([address("newer")]) == (address("newer"),)


def test_older_statement_counts_only_if_the_server_itself_sends_it(tmp_path: Path) -> None:
    book = book_after_a_move(tmp_path)

    book.learn(statement("old", at=1.0), RUN_ID, is_first_hand=False)
    assert book.current([address("old")]) == (address("new"),)

    book.learn(statement("old", at=0.5), RUN_ID, is_first_hand=True)
    assert book.current([address("new")]) == (address("old"),)


def test_users_own_address_survives_a_restart_of_the_server_in_place(tmp_path: Path) -> None:
    book = ServerBook(tmp_path)
    book.learn(statement("private", "temporary"), RUN_ID, is_first_hand=True)

    book.learn(statement("private", at=2.0), RUN_ID, is_first_hand=True, suspect=[address("router")])

    assert book.current([address("router")]) == (address("router"),)
    assert book.current([address("private"), address("temporary")])[0] == address("private")


@pytest.mark.parametrize(
    "signed",
    [
        pytest.param(wire.Sealed(SERVER.peer_id, statement("a").payload, statement("b").signature), id="forged"),
        pytest.param(wire.seal(OTHER_PEER, wire.ServerAddresses(RUN_ID, (address("a"),), 9.0)), id="another peer's"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses("cd" * 32, (address("a"),), 9.0)), id="another run"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses("no hex", (address("a"),), 9.0)), id="no run"),
        pytest.param(wire.seal(SERVER, wire.ServerAddresses(RUN_ID, ("nonsense",), 9.0)), id="no multiaddr"),
        pytest.param(statement(at=9.0), id="no address"),
        pytest.param(statement(*map(str, range(MAX_ADDRESSES + 1)), at=9.0), id="too many addresses"),
        pytest.param(statement("a", at=float("inf")), id="no time"),
    ],
)
def test_invalid_statement_is_refused(tmp_path: Path, signed: wire.Sealed) -> None:
    book = book_after_a_move(tmp_path)

    with pytest.raises(ProtocolError):
        book.learn(signed, RUN_ID, is_first_hand=True)

    assert book.current([address("old")]) == (address("new"),)


def test_damaged_book_counts_as_empty(tmp_path: Path) -> None:
    book_after_a_move(tmp_path)
    (tmp_path / "servers").write_bytes(b"\xc1damaged")

    assert ServerBook(tmp_path).current([address("old")]) == (address("old"),)


def test_commands_find_the_book_beside_a_members_key_or_in_a_default_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    old_invite = Invite(RUN_ID, (address("old"),))
    new_invite = Invite(RUN_ID, (address("new"),))
    book_after_a_move(tmp_path / "berlin")

    assert current_invite(old_invite) == old_invite
    assert current_invite(old_invite, tmp_path / "berlin-member.key") == new_invite
    book_after_a_move(state_folder_for(RUN_ID))
    assert current_invite(old_invite) == new_invite
