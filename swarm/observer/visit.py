"""Visits a run on the real network for its Shared Base and the model's files (`taking_home.py`).

A visitor shows a passport and sends only requests. It reads the DHT, announces nothing and joins no round, so no
peer waits for it.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.corpora import model_files
from swarm.errors import ModelError, NetworkError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.net.libp2p import LibP2PTransport
from swarm.net.relayed import Relayed
from swarm.node.address_book import addresses_of
from swarm.node.announcements import read_announcement
from swarm.node.charters import ask_charter, ask_documents, governed
from swarm.node.following import MOST_DONORS
from swarm.node.network import Network
from swarm.node.outside import from_outside, strangers_door
from swarm.node.paths import CHARTER_NAME
from swarm.node.way_in import by_peer, connects, reach
from swarm.observer.taking_home import Taken, TakingHome
from swarm.sovereignty.ledger import Ledger
from swarm.state.disk import replace_file
from swarm.state.electorate import few_of
from swarm.state.run import Run
from swarm.state.store import MemoryStore

_TRIES = 5
"""A round may end between the look and the download. Every try asks other donors."""
_PAUSE_S = 0.5


@dataclass(frozen=True)
class Visitor:
    """The papers of a visit."""

    key: Path
    passport: Callable[[Run], SignedPassport]
    """Gives the key's passport for the run under the rules in force, or raises the reason not to go on."""
    ledger: Path | None = None
    """The ledger of a key that also runs a peer: every frame under that key is on its record."""


@dataclass(frozen=True)
class Visit:
    """One visit."""

    invite: Invite
    visitor: Visitor
    folder: Path
    """Takes the charter and the model's files, in the places that they have in a state folder."""
    say: Callable[[str], None]
    """Gets the current work, for a display of progress."""

    async def take(self, round_number: int | None) -> tuple[Run, Taken]:
        """The run under its founding charter, and its base after a round (None: the newest).

        Raises:
            NetworkError: no node answers, or none gives the base or the model's files.
            CharterError: the charter is not that of the invite.
            ModelError: the run has a tokenizer that does not travel.
            StateError: the disk refuses.
        """
        return await from_outside(self.visitor.key, partial(self._over, round_number))

    async def _over(self, round_number: int | None, network: Network) -> tuple[Run, Taken]:
        transport = network.transport
        entries = await reach(transport, by_peer([parse_join_address(text) for text in self.invite.addresses]))
        if not entries:
            raise NetworkError(
                f"nobody answers at {' or '.join(self.invite.addresses)}: is the run's bootstrap node running?"
            )
        seeds = [peer_of(address) for address in entries]
        ledger = network.stack.enter_context(Ledger(self.visitor.ledger, unix_s))
        direct = strangers_door(transport, ledger)
        data, charter = await ask_charter(Caller(direct), entries, self.invite.run_id)
        replace_file(self.folder / CHARTER_NAME, [data])
        run = Run(charter)
        now = await governed(run, await ask_documents(Caller(direct), entries), MemoryStore())
        if charter.model.tokenizer_digest and not model_files.digest_of(now.charter):
            raise ModelError("this run's nodes do not pass its tokenizer on: give a peer's state folder instead")
        hello = wire.Hello(run.id, passports.encode(self.visitor.passport(now)))
        relayed = Relayed(transport, Caller(direct, hello), Identity.load(self.visitor.key), run.id)
        network.stack.push_async_callback(relayed.close)
        dht = await network.join_dht(lambda: now, seeds, is_dialable=False)
        known: dict[PeerId, wire.Announcement] = {}
        relayed.announced = lambda: known
        caller = Caller(strangers_door(relayed, ledger, charter.needs), hello)
        taking = TakingHome(run, caller, self.say)
        for tries_left in reversed(range(_TRIES)):
            found = (read_announcement(entry, now, unix_s()) for entry in await dht.announcements())
            known.update({entry.peer: entry for entry in found if entry is not None})
            donors = await _dial_some(transport, known, tries_left)
            announced_round = max((entry.round - 1 for entry in known.values()), default=0)
            await taking.look(list(dict.fromkeys([*donors, *seeds])), announced_round)
            try:
                taken = await taking.take(round_number)
            except NetworkError:
                if not tries_left:
                    raise
                await asyncio.sleep(_PAUSE_S)
                continue
            await self._files(caller, list(taking.donors), now)
            return run, taken
        raise AssertionError("the last try returns or raises")

    async def _files(self, caller: Caller, donors: Sequence[PeerId], run: Run) -> None:
        model = run.charter.model
        if not (model.files_digest or model.tokenizer_digest):
            return
        self.say("downloading the tokenizer and the model's other files")
        if await model_files.fetch(caller, donors, run.charter, self.folder, lambda donor, fault: None) is None:
            raise NetworkError("no node that answers gave the tokenizer: try again while the bootstrap node is online")


async def _dial_some(transport: LibP2PTransport, known: dict[PeerId, wire.Announcement], salt: int) -> list[PeerId]:
    """Picks donors, the furthest peer among them, and connects to them or to their relays."""
    present = [peer for peer, entry in known.items() if entry.phase != "leaving" and peer != transport.peer_id]
    furthest = sorted(present, key=lambda peer: known[peer].round)[-1:]
    donors = [*furthest, *few_of(present, MOST_DONORS, f"{transport.peer_id}/{salt}")]
    dialled = {peer for donor in donors for peer in ([donor] if known[donor].dialable else known[donor].relays)}
    ways = (addresses_of(known[peer]) for peer in dialled if peer in known)
    await asyncio.gather(*(connects(transport, addresses) for addresses in ways if addresses))
    return donors
