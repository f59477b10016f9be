"""Keeps the display names and countries that peers have chosen, in the file STATE/names.

A peer signs a statement with its name, and sends it to the peers that keep a `NameRegistry`. Those save the newest
statement of each peer whose update a round has counted, and readers check them with a `NameVerifier`. Names are in no
commit record, so that their authors can change and withdraw them, and nothing in a round depends on them.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import blake3
import msgspec

from swarm.charter.rules import is_jurisdiction
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file, write_file
from swarm.text import display_names
from swarm.versioning import serialization

NAMES_FILE = "names"
MAX_NAMES = 16_384
MAX_NAME_BYTES = 384
"""The maximum size of one statement."""
MAX_REGISTRY_BYTES = MAX_NAMES * (MAX_NAME_BYTES + 192)
"""The maximum size of all statements, including their authors and signatures."""


class _Entry(msgspec.Struct):
    sealed: wire.Sealed
    rounds: int = 0
    """The rounds in which this registry saw the peer counted. A full registry drops the entry with the fewest."""


def read_name(sealed: wire.Sealed, run_id: str) -> wire.Name:
    """Verify a signed statement and return it, with an empty name if its name may not be displayed.

    Raises:
        ProtocolError: The statement is too long, wrongly signed, for another run, or has no valid country.
    """
    if len(sealed.payload) > MAX_NAME_BYTES:
        raise ProtocolError(f"a name of {len(sealed.payload)} bytes, and at most {MAX_NAME_BYTES} are allowed")
    statement = wire.unseal(sealed, wire.Name)
    if statement.run_id != run_id or not is_jurisdiction(statement.country):
        raise ProtocolError("a name for another run, or without a country")

    # Such a name is not refused, because a newer Python knows letters that this one takes to be unprintable.
    if display_names.find_name_problem(statement.name):
        return msgspec.structs.replace(statement, name="")
    return statement


def load_names(folder: Path) -> list[wire.Sealed]:
    """Return the statements in a state folder, without verifying them. A disk error raises StateError."""
    return [entry.sealed for entry in _load_entries(folder)]


class NameVerifier:
    """Verifies the statements that registries serve, with a cache so that each one is verified only once."""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._verified: dict[wire.Sealed, wire.Name] = {}

    def newest(self, statements: Iterable[wire.Sealed]) -> dict[PeerId, wire.Name]:
        """Return the newest valid statement of each peer."""
        verified: dict[wire.Sealed, wire.Name] = {}
        for sealed in statements:
            if sealed in self._verified:
                verified[sealed] = self._verified[sealed]
                continue
            with suppress(ProtocolError):
                verified[sealed] = read_name(sealed, self._run_id)
        self._verified = verified

        # Later statements overwrite earlier ones. Of two with the same time, the one that withdraws the name wins.
        oldest_first = sorted(verified, key=lambda sealed: (verified[sealed].at, not verified[sealed].name))
        return {sealed.author: verified[sealed] for sealed in oldest_first}


class NameRegistry:
    """The names that one peer keeps for the run, up to `max_names`. A damaged file counts as empty.

    Raises:
        StateError: The file cannot be read.
    """

    def __init__(self, folder: Path, max_names: int = MAX_NAMES) -> None:
        self._folder = folder
        self._max_names = max_names
        self._entries = {entry.sealed.author: entry for entry in _load_entries(folder)}
        self._uncounted: dict[PeerId, wire.Sealed] = {}
        """The names of peers that no record has counted yet. Anyone can create keys, so these stay off the disk."""
        self._saved = self._statements()
        self.digest = self._digest()
        """A digest that changes whenever `saved` does."""

    @property
    def saved(self) -> tuple[wire.Sealed, ...]:
        """The statements that are in the file."""
        return tuple(self._saved.values())

    def take(self, sealed: wire.Sealed) -> wire.NameTaken:
        """Replace its author's statement with a verified new one, and return the answer to that author."""
        if sealed.author in self._entries:
            self._entries[sealed.author].sealed = sealed
        else:
            self._uncounted[sealed.author] = sealed
            if len(self._uncounted) > wire.MAX_PEERS:
                oldest = next(iter(self._uncounted))
                del self._uncounted[oldest]

        is_saved = self._saved.get(sealed.author) == sealed
        is_counted = sealed.author in self._entries
        return wire.NameTaken(is_saved, is_counted)

    def count(self, peers: Iterable[PeerId]) -> None:
        """Note the peers that one record has counted, which qualifies their names for being saved."""
        for peer in peers:
            if peer in self._uncounted:
                if len(self._entries) >= self._max_names:
                    least_active = min(self._entries, key=lambda other: self._entries[other].rounds)
                    del self._entries[least_active]
                self._entries[peer] = _Entry(self._uncounted.pop(peer))
            if peer in self._entries:
                self._entries[peer].rounds += 1

    async def save(self) -> None:
        """Write the file if any statement has changed. A disk error raises StateError."""
        statements = self._statements()
        if statements != self._saved:
            await write_file(self._folder / NAMES_FILE, [serialization.to_msgpack(tuple(self._entries.values()))])
            self._saved = statements
            self.digest = self._digest()

    def _statements(self) -> dict[PeerId, wire.Sealed]:
        return {peer: entry.sealed for peer, entry in self._entries.items()}

    def _digest(self) -> bytes:
        return blake3.blake3(b"".join(sealed.signature for sealed in self._saved.values())).digest()


def _load_entries(folder: Path) -> list[_Entry]:
    try:
        return wire.decode(read_file(folder / NAMES_FILE) or b"", list[_Entry])
    except ProtocolError:  # the file is missing or damaged
        return []
