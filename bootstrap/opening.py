"""Lets a plain bootstrap node start a run, by appointing the first dialable peer that joins to vote on round 1.

When `tapestry found` writes a charter, no peer is known yet. The charter therefore names the bootstrap node as the only
voting peer of round 1, although a plain one holds no model and cannot lead a round. It also names an *opening key*,
which is stored beside it. When a peer joins, the node uses that key to sign a *restart*, the document with which
founders name new voters. This makes that peer the voter and leader instead.

If all peers leave during the first `YOUNG_ROUNDS` rounds, the node appoints another in the same way, and the run begins
anew. After that the key has expired, and the node deletes it. Older charters list the key as a founder's, which never
expires, so there only its deletion keeps an intruder from restarting the run.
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
from swarm.charter.admission import may_vote
from swarm.charter.manifest import Charter
from swarm.charter.restart import YOUNG_ROUNDS, Restart, SignedRestart, encode, sign_restart
from swarm.clock import monotonic_s, unix_s
from swarm.compat.charters import first_final_round
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.platform.files import remove_file
from swarm.storage.store import Store
from swarm.storage.stored_chain import encode_restarts, load_restarts

ARRIVING_S = 60.0
"""The time that an appointed peer has to appear in the DHT."""
AWAY_S = 600.0
"""If the node has been offline for longer than this, it does not let its run begin anew."""
POLL_EVERY_S = 5.0

Announcements = Sequence[wire.Announcement]
"""The announcements of the peers in the DHT."""


def remove_opening_key(key: Path, charter: Charter, sink: events.Sink) -> None:
    """Delete the opening key. Warn the user if that fails, and the charter does not let the key expire."""
    try:
        if key.exists():  # A read-only file system refuses to remove even a missing file.
            remove_file(key)
    except OSError as error:
        if charter.founders.opening_key:
            return
        text = f"cannot remove {key} ({error.strerror}): delete it, since its holder can restart the run"
        sink(events.Note(text=text, is_warning=True))


@dataclass
class Opening:
    """The period in which a bootstrap node may appoint the peer that begins its run."""

    run: Run
    store: Store
    key_file: Path
    """The opening key's file. Its modification time records when this node last checked on the run."""
    sink: events.Sink
    _appointed_s: float = float("-inf")
    """The time of this process's last appointment."""
    is_over: bool = False
    """Whether the run can no longer begin anew. This holds even if the key could not be deleted."""

    @classmethod
    def of(cls, run: Run, me: PeerId, store: Store, charter: Path, sink: events.Sink) -> Opening | None:
        """Return a run's opening, or None if the founders have named the first peers themselves."""
        if run.charter.genesis.peers != (me,) or run.charter.founders.threshold != 1:
            return None

        opening = cls(run, store, charter.with_name(OPENING_KEY_NAME), sink)
        if not opening.key_file.exists() or opening._was_away_too_long():
            opening.end()
        return opening

    def _was_away_too_long(self) -> bool:
        """Return whether the run has begun, and may have got far while this node was offline."""
        has_begun = bool(load_restarts(self.store))
        return has_begun and unix_s() - self.key_file.stat().st_mtime > AWAY_S

    def end(self) -> None:
        """End the opening and delete the key, because the run is under way."""
        if not self.is_over:
            remove_opening_key(self.key_file, self.run.charter, self.sink)
        self.is_over = True

    async def appoint(self, peer: PeerId, member: str, announcements: Announcements) -> tuple[bytes, ...]:
        """Appoint `peer` to begin the run if that is allowed, and return the restart that is then in force, if any.

        Raises:
            IdentityError: The key cannot be read.
            StateError: The disk fails.
        """
        restarts = load_restarts(self.store)
        # A peer that others cannot dial could not lead a round.
        is_behind_nat = any(entry.peer == peer and not entry.dialable for entry in announcements)
        if is_behind_nat or not may_vote(self.run.charter, member) or not self._may_begin(restarts, announcements):
            return restarts

        # Of several restarts, the one with the highest serial number, its term, wins.
        term = read_restarts(restarts, self.run).term + 1 if restarts else 1
        appointment = Restart(run_id=self.run.id, term=term, round=0, record="", peers=(peer,), members=(member,))
        signed = sign_restart(SignedRestart(restart=appointment), self.run.charter, Identity.load(self.key_file))
        restarts = (encode(signed),)
        await self.store.save_restarts(encode_restarts(restarts))
        self._appointed_s = monotonic_s()
        return restarts

    async def watch(
        self,
        read_dht: Callable[[], Awaitable[Announcements]],
        send_restart: Callable[[PeerId, tuple[bytes, ...]], Awaitable[None]],
    ) -> None:
        """Watch the run until it is under way. If the appointed peer of an open run leaves, appoint a waiting one.

        This raises the same errors as `appoint`.
        """
        while not self.is_over:
            await asyncio.sleep(POLL_EVERY_S)
            announcements = await read_dht()
            if not _is_young(announcements):
                self.end()
                return
            with suppress(OSError):
                os.utime(self.key_file)  # This is the time that `_was_away_too_long` reads after the next start.

            if not self.run.charter.admits_volunteers:
                continue

            restarts = load_restarts(self.store)
            dialable = [entry for entry in announcements if entry.phase != "leaving" and entry.dialable]
            member_of = {entry.peer: passports.decode(entry.passport).payload.member for entry in dialable}
            waiting = [peer for peer, member in member_of.items() if may_vote(self.run.charter, member)]
            if restarts and waiting and self._may_begin(restarts, announcements):
                successor = waiting[0]
                new_restarts = await self.appoint(successor, member_of[successor], announcements)
                await send_restart(successor, new_restarts)

    def peers_with_final_records(self, announcements: Announcements) -> list[PeerId]:
        """Return the peers whose records this node may keep, because no new beginning will replace them."""
        min_round = 0 if self.is_over else first_final_round(self.run.charter)
        return sorted(entry.peer for entry in announcements if entry.phase != "leaving" and entry.round >= min_round)

    def _may_begin(self, restarts: tuple[bytes, ...], announcements: Announcements) -> bool:
        """Return whether a new peer may be appointed, because no earlier one is there and nobody is past round 1."""
        if self.is_over or not self.key_file.exists() or not _is_young(announcements):
            return False
        if any(entry.round > 1 and entry.phase != "leaving" for entry in announcements):
            return False
        if not restarts:
            return True

        phases = {entry.peer: entry.phase for entry in announcements}
        appointed = read_restarts(restarts, self.run).peers
        appointed_phases = [phases[peer] for peer in appointed if peer in phases]
        if appointed_phases:
            return all(phase == "leaving" for phase in appointed_phases)
        # The appointed peer is not in the DHT, but it may just not have announced itself yet.
        return monotonic_s() - self._appointed_s > ARRIVING_S


def _is_young(announcements: Announcements) -> bool:
    """Return whether no peer has got beyond the rounds during which the run may begin anew."""
    return all(entry.round <= YOUNG_ROUNDS for entry in announcements)
