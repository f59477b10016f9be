"""Lets a plain bootstrap node find its peers again after a restart, even at an address that they do not know."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.net.addresses import peer_of
from swarm.net.transport import NodeDHT
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.entry import Dialler, dial_all, select_batch

_PAUSE_S = 5.0


async def keep_reconnecting(dialler: Dialler, dht: NodeDHT, book: AddressBook, run_now: Callable[[], Run]) -> NoReturn:
    """Remember the addresses of the peers in the DHT, and keep dialling a few of those that are missing from it."""
    turn = 0
    while True:
        signed_entries = await dht.announcements()
        book.learn(signed_entries, run_now(), unix_s())
        with suppress(StateError):  # The node must let peers in even with a full disk.
            await book.save()

        entries = (read_announcement(data, run_now(), unix_s()) for data in signed_entries)
        present = {entry.peer for entry in entries if entry is not None}
        missing = {peer: addresses for peer, addresses in book.addresses_by_peer().items() if peer not in present}
        reached = await dial_all(dialler, select_batch(missing, turn))
        if reached:
            await dht.enter([peer_of(address) for address in reached])
        await asyncio.sleep(_PAUSE_S)
        turn += 1
