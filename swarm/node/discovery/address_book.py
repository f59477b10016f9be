"""Remembers other peers' addresses in `STATE/addresses`, so that a restarted peer needs no bootstrap node.

Peers publish their addresses in signed DHT entries, called announcements. The file holds up to `MAX_REMEMBERED` of them
exactly as they arrived, and this peer's own port, so that others find it at the same address again. Outdated
announcements do no harm, because they are only used for dialling, and whoever answers has to prove its identity.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.node.discovery.announcements import read_announcement, read_old_announcement
from swarm.storage.disk import read_file, write_file
from swarm.versioning import serialization

ADDRESSES_NAME = "addresses"
MAX_REMEMBERED = 64
_MIN_EVICTION_AGE_S = 60.0
"""A full book evicts its oldest entry only if that is at least this much older than the new one."""


class _Page(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    port: int = 0
    announcements: tuple[bytes, ...] = ()


class AddressBook:
    """One peer's remembered addresses. The file is read before the run is known, and `open` verifies it later."""

    def __init__(self, path: Path, me: PeerId, notify: Callable[[str], None]) -> None:
        self._path = path
        self._me = me
        self._entries: dict[PeerId, tuple[wire.Announcement, bytes]] = {}
        """Each peer's latest announcement, both decoded and as it was signed."""
        self._has_changed = False

        self._stored = _Page()
        try:
            data = read_file(path)
            if data is not None:
                self._stored = msgspec.msgpack.decode(data, type=_Page)
        except (StateError, msgspec.DecodeError) as error:
            notify(f"the addresses remembered in {path} are damaged ({error}): this peer uses only the given ones")

    @property
    def port(self) -> int:
        """The TCP port on which this peer listened when it first ran, or 0 if that is unknown."""
        return self._stored.port

    def use_port(self, port: int) -> None:
        """Remember this peer's own port."""
        if port != self._stored.port:
            self._stored = msgspec.structs.replace(self._stored, port=port)
            self._has_changed = True

    def open(self, run: Run) -> None:
        """Load the announcements from the file that are valid for this run."""
        for data in self._stored.announcements[:MAX_REMEMBERED]:
            entry = read_old_announcement(data, run)
            if entry is not None and entry.peer != self._me:
                self._entries[entry.peer] = (entry, data)

    def learn(self, announcements: Iterable[bytes], run: Run, now_s: float) -> None:
        """Remember new announcements from the DHT. A peer that announces its departure keeps its last addresses."""
        for data in announcements:
            entry = read_announcement(data, run, now_s)
            if entry is None or entry.peer == self._me or not entry.addresses or entry.phase == "leaving":
                continue

            if entry.peer in self._entries:
                known, _ = self._entries[entry.peer]
                if known.at < entry.at:
                    self._entries[entry.peer] = (entry, data)
                    if known.addresses != entry.addresses:
                        self._has_changed = True
            elif self._make_space(entry):
                self._entries[entry.peer] = (entry, data)
                self._has_changed = True

    def _make_space(self, newcomer: wire.Announcement) -> bool:
        """Evict a long-gone peer if the book is full, and return whether there is space for another."""
        if len(self._entries) < MAX_REMEMBERED:
            return True
        oldest = min((entry for entry, _ in self._entries.values()), key=lambda entry: entry.at)
        if newcomer.at - oldest.at < _MIN_EVICTION_AGE_S:
            return False
        del self._entries[oldest.peer]
        return True

    def addresses_by_peer(self) -> dict[PeerId, Sequence[Multiaddr]]:
        """Return each remembered peer's addresses, starting with the peer that was seen most recently."""
        newest_first = sorted((entry for entry, _ in self._entries.values()), key=lambda entry: -entry.at)
        by_peer = {entry.peer: addresses_of(entry) for entry in newest_first}
        return {peer: addresses for peer, addresses in by_peer.items() if addresses}

    async def save(self) -> None:
        """Write the file if any address has changed, or raise `StateError` if the disk fails."""
        if self._has_changed:
            self._has_changed = False
            page = _Page(self._stored.port, tuple(data for _, data in self._entries.values()))
            await write_file(self._path, [serialization.to_msgpack(page)])


def read_announcements(path: Path) -> list[wire.Announcement]:
    """Return the announcements in an address book's file, without checking their passports. Damage is skipped."""
    announcements: list[wire.Announcement] = []
    with suppress(StateError, msgspec.DecodeError):
        for data in msgspec.msgpack.decode(read_file(path) or b"", type=_Page).announcements:
            with suppress(ProtocolError):
                announcements.append(wire.unseal(wire.decode(data, wire.Sealed), wire.Announcement))
    return announcements


def addresses_of(entry: wire.Announcement) -> Sequence[Multiaddr]:
    """Return those addresses in an announcement that are valid and name its author."""
    addresses: list[Multiaddr] = []
    for text in entry.addresses:
        with suppress(UsageError):
            address = parse_join_address(text)
            if peer_of(address) == entry.peer:
                addresses.append(address)
    return addresses
