"""Keeps the newest signed name and country of each peer that a record has counted: STATE/names.

Names are on no commit record, so their authors can change and withdraw them. Nothing in a round depends on them.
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
"""Of one signed statement."""
MAX_REGISTRY_BYTES = MAX_NAMES * (MAX_NAME_BYTES + 192)
"""Of all statements with their authors and signatures."""


class _Entry(msgspec.Struct):
    sealed: wire.Sealed
    rounds: int = 0
    """Rounds in which the keeper saw this peer counted. A full book drops the entry with the fewest."""


def read_name(sealed: wire.Sealed, run_id: str) -> wire.Name:
    """Verifies a statement. A name that may not be shown comes back empty. Raises ProtocolError."""
    if len(sealed.payload) > MAX_NAME_BYTES:
        raise ProtocolError(f"a name of {len(sealed.payload)} bytes, and at most {MAX_NAME_BYTES} are allowed")
    stated = wire.unseal(sealed, wire.Name)
    if stated.run_id != run_id or not is_jurisdiction(stated.country):
        raise ProtocolError("a name for another run, or without a country")
    # No refusal: a newer Python knows letters that this one takes for unprintable.
    return msgspec.structs.replace(stated, name="") if display_names.find_name_problem(stated.name) else stated


def load_names(folder: Path) -> list[wire.Sealed]:
    """The statements in a state folder, unverified. Raises StateError."""
    return [entry.sealed for entry in _load(folder)]


class NameVerifier:
    """Verifies the names that keepers hold, each statement once, and picks the newest of every peer."""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._verified: dict[wire.Sealed, wire.Name] = {}

    def newest(self, statements: Iterable[wire.Sealed]) -> dict[PeerId, wire.Name]:
        """Leaves out statements that do not verify."""
        verified: dict[wire.Sealed, wire.Name] = {}
        for sealed in statements:
            with suppress(ProtocolError):
                verified[sealed] = self._verified.get(sealed) or read_name(sealed, self._run_id)
        self._verified = verified
        in_order = sorted(verified.items(), key=lambda each: (each[1].at, not each[1].name))
        return {sealed.author: stated for sealed, stated in in_order}


class NameRegistry:
    """The names at one keeper."""

    def __init__(self, folder: Path, most: int = MAX_NAMES) -> None:
        """Raises StateError if the file cannot be read. A damaged file counts as empty."""
        self._folder = folder
        self._most = most
        self._entries = {entry.sealed.author: entry for entry in _load(folder)}
        self._waiting: dict[PeerId, wire.Sealed] = {}
        """Names of peers that have not counted yet. Keys are free, so these stay off the disk."""
        self._saved = self._statements()
        self.digest = self._digest()
        """Changes whenever `saved` does."""

    @property
    def saved(self) -> tuple[wire.Sealed, ...]:
        return tuple(self._saved.values())

    def take(self, sealed: wire.Sealed) -> wire.NameTaken:
        """Takes a verified statement in place of its author's last one."""
        if sealed.author in self._entries:
            self._entries[sealed.author].sealed = sealed
        else:
            self._waiting[sealed.author] = sealed
            if len(self._waiting) > wire.MAX_PEERS:
                del self._waiting[next(iter(self._waiting))]
        return wire.NameTaken(self._saved.get(sealed.author) == sealed, sealed.author in self._entries)

    def count(self, peers: Iterable[PeerId]) -> None:
        """Notes the peers that one record has counted."""
        for peer in peers:
            if peer in self._waiting:
                if len(self._entries) >= self._most:
                    del self._entries[min(self._entries, key=lambda other: self._entries[other].rounds)]
                self._entries[peer] = _Entry(self._waiting.pop(peer))
            if peer in self._entries:
                self._entries[peer].rounds += 1

    async def save(self) -> None:
        """Writes the file if a statement has changed. Raises StateError."""
        now = self._statements()
        if now != self._saved:
            await write_file(self._folder / NAMES_FILE, [serialization.to_msgpack(tuple(self._entries.values()))])
            self._saved = now
            self.digest = self._digest()

    def _statements(self) -> dict[PeerId, wire.Sealed]:
        return {peer: entry.sealed for peer, entry in self._entries.items()}

    def _digest(self) -> bytes:
        return blake3.blake3(b"".join(sealed.signature for sealed in self._saved.values())).digest()


def _load(folder: Path) -> list[_Entry]:
    with suppress(ProtocolError):
        return wire.decode(read_file(folder / NAMES_FILE) or b"", list[_Entry])
    return []
