"""Visits a run on the real network for its Shared Base and the model's files (`model_download.py`).

A visitor shows a passport and sends only requests. It reads the DHT, announces nothing and joins no round, so no
peer waits for it.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from swarm.chain.electorate import few_of
from swarm.chain.run import Run
from swarm.corpora import frozen, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.node.chain_sync import MOST_DONORS
from swarm.node.discovery.client_network import from_outside
from swarm.node.discovery.network import Network
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.observer.entrance import Visitor, enter
from swarm.observer.model_download import ModelDownload, Taken
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import replace_file
from swarm.storage.placement import IN_FILES
from swarm.storage.store import DiskStore

_TRIES = 5
"""A round may end between the look and the download. Every try asks other donors."""
_PAUSE_S = 0.5
_SCRATCH_NAME = "scratch"


@dataclass(frozen=True)
class Visit:
    """One visit."""

    invite: Invite
    visitor: Visitor
    folder: Path
    """Takes the charter and the model's files, in the places that they have in a state folder; and the base."""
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
        entrance = await enter(network, self.invite, self.visitor)
        replace_file(self.folder / CHARTER_NAME, [entrance.charter_bytes])
        run, now, caller, known = entrance.run.genesis, entrance.run, entrance.caller, entrance.known
        if run.charter.model.tokenizer_digest and not model_files.digest_of(now.charter):
            raise ModelError("this run's nodes do not pass its tokenizer on: give a peer's state folder instead")
        chunks = ChunkStores(IN_FILES, self.folder)
        scratch = DiskStore(self.folder / _SCRATCH_NAME, archive=True, chunks=chunks)
        taking = ModelDownload(run, caller, self.say, entrance.records, scratch)
        for tries_left in reversed(range(_TRIES)):
            await entrance.look()
            donors = _some_donors(caller.peer_id, known, tries_left)
            await entrance.dial(donors)
            announced_round = max((entry.round - 1 for entry in known.values()), default=0)
            await taking.look(list(dict.fromkeys([*donors, *entrance.seeds])), announced_round)
            try:
                taken = await taking.take(round_number)
            except NetworkError:
                if not tries_left:
                    raise
                await asyncio.sleep(_PAUSE_S)
                continue
            await self._files(caller, list(taking.chain.donors), now)
            return run, taken
        raise AssertionError("the last try returns or raises")

    async def _files(self, caller: Caller, donors: Sequence[PeerId], run: Run) -> None:
        model = run.charter.model
        if not (model.files_digest or model.tokenizer_digest):
            return
        self.say("downloading the tokenizer and the model's other files")
        if await model_files.fetch(caller, donors, run.charter, self.folder, lambda donor, fault: None) is None:
            raise NetworkError("no node that answers gave the tokenizer: try again while the bootstrap node is online")


async def fetch_frozen(invite: Invite, visitor: Visitor, folder: CorpusFolder, tell: Callable[[int], None]) -> None:
    """Visits a run for the frozen weights that a checked folder lacks. `tell` gets the bytes that are there.

    Raises:
        NetworkError: no node answers, or none gives them.
        StateError: the disk refuses, or is too small.
    """

    async def over(network: Network) -> None:
        entrance, liars, faults = await enter(network, invite, visitor), set[PeerId](), dict[PeerId, str]()
        for salt in range(_TRIES):
            await entrance.look()
            some = _some_donors(entrance.caller.peer_id, entrance.known, salt)
            await entrance.dial(some)
            donors = list(dict.fromkeys([*entrance.seeds, *some]))
            if await frozen.fetch(entrance.caller, donors, folder, liars, faults.__setitem__, tell):
                return
        name, why = folder.files[folder.lacking()[0]].name, next(iter(faults.values()), "none has it")
        raise NetworkError(f"no peer gave {name} ({why}): try again while a peer that trains is online")

    await from_outside(visitor.key, over)


def _some_donors(me: PeerId, known: dict[PeerId, wire.Announcement], salt: int) -> list[PeerId]:
    """Picks donors, the furthest peer among them."""
    present = [peer for peer, entry in known.items() if entry.phase != "leaving" and peer != me]
    furthest = sorted(present, key=lambda peer: known[peer].round)[-1:]
    return [*furthest, *few_of(present, MOST_DONORS, f"{me}/{salt}")]
