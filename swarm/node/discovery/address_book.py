"""Addresses of peers met before, so that a restart needs no bootstrap node: STATE/addresses.

The file keeps at most `MAX_REMEMBERED` signed announcements as they came. It also keeps this peer's own port, so that
other peers find it again. Old announcements do no harm: they are only dialled, and a peer that answers must prove its
identity.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.errors import StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.node.discovery.announcements import read_announcement, read_old_announcement
from swarm.storage.disk import read_file, write_file
from swarm.versioning import serialization

MAX_REMEMBERED = 64
_LONG_GONE_S = 60.0
"""A full book replaces its oldest entry only if that one is at least this much older than the new one."""


class _Page(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    port: int = 0
    announcements: tuple[bytes, ...] = ()


class AddressBook:
    """One peer's remembered addresses. The file is read before the run is known; `open` then verifies its entries."""

    def __init__(self, path: Path, me: PeerId, say: Callable[[str], None]) -> None:
        self._path = path
        self._me = me
        self._page = _Page()
        try:
            if (data := read_file(path)) is not None:
                self._page = msgspec.msgpack.decode(data, type=_Page)
        except (StateError, msgspec.DecodeError) as error:
            say(f"the addresses remembered in {path} are damaged ({error}): this peer uses only the given ones")
        self._entries: dict[PeerId, tuple[wire.Announcement, bytes]] = {}
        self._is_changed = False

    @property
    def port(self) -> int:
        """The TCP port this peer listened on when it first ran; 0 if that is not known."""
        return self._page.port

    def use_port(self, port: int) -> None:
        self._is_changed |= port != self._page.port
        self._page = msgspec.structs.replace(self._page, port=port)

    def open(self, run: Run) -> None:
        """Takes the announcements in the file that belong to this run."""
        for data in self._page.announcements[:MAX_REMEMBERED]:
            entry = read_old_announcement(data, run)
            if entry is not None and entry.peer != self._me:
                self._entries[entry.peer] = (entry, data)

    def learn(self, found: Iterable[bytes], run: Run, now_s: float) -> None:
        """Takes new announcements from the DHT. A peer that says goodbye keeps its last addresses."""
        for data in found:
            entry = read_announcement(data, run, now_s)
            if entry is None or entry.peer == self._me or not entry.addresses or entry.phase == "leaving":
                continue
            known = self._entries.get(entry.peer)
            if known is None and len(self._entries) >= MAX_REMEMBERED:
                oldest = min(self._entries, key=lambda peer: self._entries[peer][0].at)
                if entry.at - self._entries[oldest][0].at < _LONG_GONE_S:
                    continue
                del self._entries[oldest]
            if known is None or known[0].at < entry.at:
                self._is_changed |= known is None or known[0].addresses != entry.addresses
                self._entries[entry.peer] = (entry, data)

    def ways(self) -> dict[PeerId, Sequence[Multiaddr]]:
        """Addresses of each remembered peer, the one heard of last first."""
        newest_first = sorted((entry for entry, _ in self._entries.values()), key=lambda entry: -entry.at)
        ways = {entry.peer: addresses_of(entry) for entry in newest_first}
        return {peer: addresses for peer, addresses in ways.items() if addresses}

    async def save(self) -> None:
        """Writes the file if addresses have changed. Raises StateError."""
        if self._is_changed:
            self._is_changed = False
            page = _Page(self._page.port, tuple(data for _, data in self._entries.values()))
            await write_file(self._path, [serialization.to_msgpack(page)])


def addresses_of(entry: wire.Announcement) -> Sequence[Multiaddr]:
    """The addresses in an announcement that parse and name its author."""
    parsed: list[Multiaddr] = []
    for text in entry.addresses:
        with suppress(UsageError):
            if peer_of(address := parse_join_address(text)) == entry.peer:
                parsed.append(address)
    return parsed
