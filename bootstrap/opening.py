"""Begins a run of `tapestry found` at a plain bootstrap node: the first dialable peer votes on round 1, and leads it.

The charter of such a run names its bootstrap node as the only elector of round 1. It also names a founder whose key
lies beside the charter. When a peer joins, the node signs a founders' restart that names this peer as elector instead.

If all peers leave while the run is young, the node lets it begin anew. After that the node removes the key. So nobody
who gets into the machine later can restart the run.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.chain.restarts import read_restarts
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter import restart as restarts
from swarm.charter.restart import Restart, SignedRestart
from swarm.clock import monotonic_s, unix_s
from swarm.compat.charters import first_final_round
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.storage.store import Store
from swarm.storage.stored_chain import encode_restarts, load_restarts

YOUNG_ROUNDS = 8
"""An open run takes back as many rounds by itself."""
ARRIVING_S = 60.0
"""Time for a named peer to appear in the DHT."""
AWAY_S = 600.0
"""After a longer absence, the node does not let its run begin anew."""
POLL_EVERY_S = 5.0

Present = Sequence[wire.Announcement]
"""Announcements of the peers in the DHT."""


def remove_opening_key(key: Path, sink: events.Sink) -> None:
    """The run is under way, and an intruder could restart it with this key."""
    try:
        if key.exists():  # a read-only file system refuses to remove even a missing file
            key.unlink()
    except OSError as error:
        text = f"cannot remove {key} ({error.strerror}): delete it, since its holder can restart the run"
        sink(events.Note(text=text, is_warning=True))


@dataclass
class Opening:
    """The beginning of one run, at its bootstrap node."""

    run: Run
    store: Store
    key: Path
    sink: events.Sink
    _named_s: float = float("-inf")
    is_over: bool = False
    """Whether the run cannot begin anew any more. Needed if the key lies in a folder that cannot be written."""

    @classmethod
    def of(cls, run: Run, me: PeerId, store: Store, charter: Path, sink: events.Sink) -> "Opening | None":
        """The opening of a run; None if the founders have named the first peers."""
        if run.charter.genesis.peers != (me,) or run.charter.founders.threshold != 1:
            return None
        opening = cls(run, store, charter.with_name(OPENING_KEY_NAME), sink)
        is_gone = not opening.key.exists()
        if is_gone or (load_restarts(store) and unix_s() - opening.key.stat().st_mtime > AWAY_S):
            opening.end()  # the run's progress during the absence is unknown
        return opening

    def end(self) -> None:
        """Removes the key, since the run is under way."""
        if not self.is_over:
            remove_opening_key(self.key, self.sink)
        self.is_over = True

    async def hand_over(self, peer: PeerId, member: str, present: Present) -> tuple[bytes, ...]:
        """The restart that names the peer which begins the run: `peer`, unless an earlier named peer is still there.

        Raises:
            IdentityError: the key cannot be read.
            StateError: the disk refuses.
        """
        documents = load_restarts(self.store)
        is_behind_nat = any(entry.peer == peer and not entry.dialable for entry in present)
        if is_behind_nat or not self._may_begin(documents, present):
            return documents  # a peer that others cannot dial leads no round
        term = read_restarts(documents, self.run).term + 1 if documents else 1
        begun = Restart(run_id=self.run.id, term=term, round=0, record="", peers=(peer,), members=(member,))
        signed = restarts.sign_restart(SignedRestart(restart=begun), self.run.charter, Identity.load(self.key))
        documents = (restarts.encode(signed),)
        await self.store.save_restarts(encode_restarts(documents))
        self._named_s = monotonic_s()
        return documents

    async def keep(
        self, look: Callable[[], Awaitable[Present]], tell: Callable[[PeerId, tuple[bytes, ...]], Awaitable[None]]
    ) -> None:
        """Watches until the run is under way. If the named peer leaves before, tells the next waiting peer to begin.

        Raises as `hand_over`.
        """
        while not self.is_over:
            await asyncio.sleep(POLL_EVERY_S)
            present = await look()
            if not _is_young(present):
                self.end()
                return
            with suppress(OSError):
                os.utime(self.key)  # the key's time says when the node last looked
            documents = load_restarts(self.store) if self.run.charter.admits_volunteers else ()
            waiting = [entry for entry in present if entry.phase != "leaving" and entry.dialable]
            if documents and waiting and self._may_begin(documents, present):
                first = waiting[0]
                member = passports.decode(first.passport).payload.member
                await tell(first.peer, await self.hand_over(first.peer, member, present))

    def with_final_records(self, present: Present) -> list[PeerId]:
        """The peers whose records the node may keep, because no new beginning will replace them."""
        first = 0 if self.is_over else first_final_round(self.run.charter)
        return sorted(entry.peer for entry in present if entry.phase != "leaving" and entry.round >= first)

    def _may_begin(self, documents: tuple[bytes, ...], present: Present) -> bool:
        """Whether a new peer may begin the run: no named peer is there, and no peer has gone on to a later round."""
        if self.is_over or not self.key.exists() or not _is_young(present):
            return False
        if any(entry.round > 1 and entry.phase != "leaving" for entry in present):
            return False
        if not documents:
            return True
        phases = {entry.peer: entry.phase for entry in present}
        named = read_restarts(documents, self.run).peers
        if any(peer in phases for peer in named):
            return all(phases.get(peer, "leaving") == "leaving" for peer in named)
        return monotonic_s() - self._named_s > ARRIVING_S


def _is_young(present: Present) -> bool:
    return all(entry.round <= YOUNG_ROUNDS for entry in present)
