"""Remembers in `STATE/servers` where a run's servers are, so that an invite from before a move still leads to the run.

A server signs the addresses of its invite. The book has the last such statement that each server has itself given to
this peer, and the addresses that the server has left. Those tell an outdated invite from one that is newer than the
book, or that somebody has made with an address of their own.

A statement that another peer passes on never enters the book, because it may be older than this peer's invite.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.errors import ProtocolError, StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.invite import MAX_ADDRESSES, Invite, decode, encode
from swarm.node.lifecycle.paths import INVITE_NAME
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

SERVERS_NAME = "servers"
MAX_SERVERS = 32
MAX_FORMER_ADDRESSES = 64


class _Entry(msgspec.Struct, frozen=True):
    """What the file holds about one server."""

    signed: wire.Sealed
    former: tuple[str, ...]
    """The addresses that the server has left, the most recent one first."""


class ServerBook:
    """The newest known addresses of the servers through which the peer of a state folder has entered its run."""

    def __init__(self, state: Path) -> None:
        """Read the folder's book. A damaged one counts as empty, since servers state their addresses again."""
        self._path = state / SERVERS_NAME
        self._entries: dict[PeerId, _Entry] = {}
        self._statements: dict[PeerId, wire.ServerAddresses] = {}
        with suppress(StateError, ProtocolError):
            data = read_file(self._path)
            stored = () if data is None else wire.decode(data, tuple[_Entry, ...])
            for entry in stored[:MAX_SERVERS]:
                self._statements[entry.signed.author] = read_statement(entry.signed)
                self._entries[entry.signed.author] = entry

    def signed_by(self, server: PeerId) -> wire.Sealed | None:
        """Return a server's newest statement as it was signed, or None if there is none."""
        entry = self._entries.get(server)
        return None if entry is None else entry.signed

    def all_addresses(self) -> list[str]:
        """Return every address that a server in the book has or has left."""
        addresses: list[str] = []
        for server, entry in self._entries.items():
            addresses += [*self._statements[server].addresses, *entry.former]
        return addresses

    def learn(self, signed: wire.Sealed, run_id: str, failed: Sequence[str] = ()) -> None:
        """Remember the statement that a server itself has just sent.

        Args:
            failed: Addresses that the user has given for the server, and at which it has not answered.

        Raises:
            ProtocolError: The statement is invalid, or is about another run.
        """
        server = signed.author
        statement = read_statement(signed)
        if statement.run_id != run_id:
            raise ProtocolError("the addresses of a server of another run")

        former = list(failed)
        if server in self._entries:
            known = self._statements[server]
            if statement == known:
                return
            # An address of the user's own, such as a DNS name, stays good for as long as the server stays in place.
            if not has_moved(known.addresses, statement.addresses):
                former = []
            former += [*known.addresses, *self._entries[server].former]
        elif len(self._entries) >= MAX_SERVERS:
            return

        left = [address for address in dict.fromkeys(former) if address not in statement.addresses]
        self._entries[server] = _Entry(signed, tuple(left[:MAX_FORMER_ADDRESSES]))
        self._statements[server] = statement
        with suppress(StateError):  # Rounds may continue with a full disk.
            replace_file(self._path, [serialization.to_msgpack(tuple(self._entries.values()))])

    def current(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return these addresses, with the new ones in place of those of each server that has moved since."""
        best_addresses: dict[PeerId, str] = {}
        for address in addresses:
            best_addresses.setdefault(_server_of(address), address)
        moved = {server for server, entry in self._entries.items() if best_addresses.get(server) in entry.former}

        current: list[str] = []
        for address in addresses:
            server = _server_of(address)
            current += self._statements[server].addresses if server in moved else [address]
        return tuple(dict.fromkeys(current))

    def to_dial(self, addresses: Sequence[str]) -> tuple[str, ...]:
        """Return the current addresses and then the given ones, since a server may have moved back meanwhile."""
        return tuple(dict.fromkeys((*self.current(addresses), *addresses)))

    def update(self, invite: Invite) -> Invite:
        """Return the invite with its servers' current addresses."""
        return Invite(invite.run_id, self.current(invite.addresses)[:MAX_ADDRESSES])


def has_moved(old_addresses: Sequence[str], new_addresses: Sequence[str]) -> bool:
    """Return whether a server has left its best address. The others, such as temporary IPv6 ones, come and go."""
    return old_addresses[0] not in new_addresses


def read_saved_invite(state: Path) -> Invite | None:
    """Return the invite that a folder's server last printed or its peer was last given, or None if there is none."""
    with suppress(StateError, UsageError):
        data = read_file(state / INVITE_NAME) or b""
        return decode(data.decode(errors="replace"))
    return None


def _server_of(address: str) -> PeerId:
    return peer_of(parse_join_address(address))


def read_statement(signed: wire.Sealed) -> wire.ServerAddresses:
    """Return a statement whose addresses fit into an invite and all name its author, or raise `ProtocolError`."""
    statement = wire.unseal(signed, wire.ServerAddresses)
    try:
        addresses = decode(encode(Invite(statement.run_id, statement.addresses))).addresses
    except UsageError, ValueError:
        raise ProtocolError("a server's addresses that make no invite") from None
    if any(_server_of(address) != signed.author for address in addresses):
        raise ProtocolError("a server's statement with the address of another peer")
    return msgspec.structs.replace(statement, addresses=addresses)
