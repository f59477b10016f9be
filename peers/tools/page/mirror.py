"""Keeps a folder with the verified records of a run that is known by an invite, and asks keepers for the names.

The visitor has a throw-away key, announces nothing and joins no round. It downloads no weights.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from peers.running.visiting import new_passport
from peers.tools.page.page import Heard, rest_s
from swarm.chain.electorate import few_of
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import NetworkError, StateError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import Invite
from swarm.node.discovery.charters import governed
from swarm.node.discovery.client_network import fresh_identity, from_outside
from swarm.node.discovery.naming import keepers_of
from swarm.node.discovery.network import Network
from swarm.observer.entrance import Entrance, Visitor, enter
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.name_book import MAX_BOOK_BYTES, MOST_NAMES
from swarm.storage.store import DiskStore

_ASK_LIMIT_S = 30.0
_OTHER_DONORS = 2
_VISIT_S = 6 * 3600.0
"""A visitor's passport lasts a day."""
_AGAIN_S = 30.0
_LEAST_LOOK_S = 10.0


class Mirror:
    """Call `fetch`, and then `keep` if the folder is to follow the run."""

    def __init__(self, invite: Invite, folder: Path, member: Identity | None, say: Callable[[str], None]) -> None:
        """`member` signs the visitor's passport in a members' run. `say` gets the current work."""
        self._invite = invite
        self._store = DiskStore(folder)
        self._member = member
        self._say = say
        self._names: dict[PeerId, wire.NamesAre] = {}
        self._documents: tuple[bytes, ...] = ()
        self._has_trainers = False
        self._last_round = 0
        self._look_at_s = 0.0

    @property
    def heard(self) -> Heard:
        names = [sealed for kept in self._names.values() for sealed in kept.names]
        return Heard(names, self._has_trainers, self._last_round)

    async def fetch(self) -> Run:
        """Brings the folder up to date, and returns the run. Raises a TapestryError that names the remedy."""
        self._say("looking for the run")
        return await self._visit(self._update)

    async def keep(self, warn: Callable[[str], None]) -> NoReturn:
        """Outlasts peers that go away and a full disk, and warns once each time. Raises other errors as `fetch`."""
        is_away = False

        async def stay(entrance: Entrance, chain: VisitorChain) -> None:
            nonlocal is_away
            until_s = monotonic_s() + _VISIT_S
            while monotonic_s() < until_s:
                await self._update(entrance, chain)
                is_away = False
                await asyncio.sleep(rest_s(entrance.run))

        while True:
            try:
                await self._visit(stay)
            except (NetworkError, StateError) as error:
                if not is_away:
                    warn(f"{error}; the page keeps its last figures, and tries again")
                is_away, self._has_trainers = True, False
                await asyncio.sleep(_AGAIN_S)

    async def _visit(self, work: Callable[[Entrance, VisitorChain], Awaitable[None]]) -> Run:
        with fresh_identity() as key:
            visitor = Visitor(key, lambda run: new_passport(run, Identity.load(key), self._member))

            async def inside(network: Network) -> Run:
                entrance = await enter(network, self._invite, visitor)
                run, self._look_at_s = entrance.run.genesis, 0.0
                await work(entrance, VisitorChain(run, entrance.caller, self._say, self._store))
                return run

            return await from_outside(key, inside)

    async def _update(self, entrance: Entrance, chain: VisitorChain) -> None:
        """Raises NetworkError if nobody answers."""
        run, known = entrance.run.genesis, entrance.known
        if monotonic_s() >= self._look_at_s:
            self._look_at_s = monotonic_s() + max(_LEAST_LOOK_S, run.charter.training.round_seconds)
            known.clear()
            with suppress(TimeoutError, OSError):
                await entrance.look()
                self._has_trainers = any(entry.phase in ("training", "ready") for entry in known.values())
        others = few_of([peer for peer, entry in known.items() if entry.dialable], _OTHER_DONORS, f"{self._look_at_s}")
        await entrance.follow(chain, list(dict.fromkeys([*entrance.seeds, *others])))
        if not chain.donors:
            raise NetworkError("no peer of the run answers")
        self._last_round = chain.end.round
        for donor in chain.donors.keys() & entrance.seeds:  # a ban counts before a record has it
            held = await entrance.ask(donor, wire.GetDocuments(), wire.DocumentsAre, _ASK_LIMIT_S)
            if held is not None and held.documents != self._documents:
                await governed(run, held.documents, self._store)
                self._documents = held.documents
        roster = chain.decided(chain.end.round).roster if chain.end.round else None
        keepers = list(dict.fromkeys([*entrance.seeds, *keepers_of(run, roster)]))
        await entrance.dial(keepers)
        await asyncio.gather(*(self._ask_names(entrance, keeper) for keeper in keepers))
        self._names = {keeper: kept for keeper, kept in self._names.items() if keeper in keepers}

    async def _ask_names(self, entrance: Entrance, keeper: PeerId) -> None:
        request = wire.GetNames(self._names[keeper].digest if keeper in self._names else b"")
        answer = await entrance.caller.try_ask(keeper, request, wire.NamesAre, MAX_BOOK_BYTES, _ASK_LIMIT_S)
        if answer is not None and len(answer.names) <= MOST_NAMES:
            self._names[keeper] = answer
