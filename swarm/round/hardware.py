"""Finds flipped bits before they stop a run, names the machine, and repairs its state.

    a leader     checks its state against the Merkle leaves of the head before it computes the next state
    a follower   does so if it gets another digest than the leader, and computes again
    a repair     takes the last checkpoint, and replays the rounds after it

A leader also votes only after another peer got the same digest (`lead.py`).
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from swarm import events
from swarm.chain.records import Value
from swarm.chain.roster import result_digest
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Buffer
from swarm.round.aggregation import Aggregator
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.storage.head import Successor, is_intact
from swarm.storage.resume import resume


class HardwareCheck:
    def __init__(self, peer: LocalPeer, replica: Replica, aggregator: Aggregator) -> None:
        self._peer, self._replica, self._aggregator = peer, replica, aggregator

    async def ensure_intact(self) -> bool:
        """Repairs the head if the chunks of the open round, or suspected ones, are damaged. Returns True if none was.

        Raises:
            StateError: they are damaged, and the state folder cannot restore them.
        """
        fragments, is_suspect, self._replica.news.is_state_suspect = (
            self._replica.run.fragments,
            self._replica.news.is_state_suspect,
            False,
        )
        chunks = (
            range(fragments.whole.chunks) if is_suspect else fragments.chunks(fragments.of_round(self._replica.round))
        )
        if await is_intact(self._replica.run, self._replica.head, chunks):
            return True
        reason = "a bit of the Shared Base has flipped in its memory"
        good = await resume(
            self._replica.run.whole,
            self._replica.store,
            lambda text: self._peer.sink(events.Note(text=text)),
            until=self._replica.head.round,
        )
        if good is None or good.state_digest != self._replica.head.state_digest:
            self.name(self._peer.me, reason, is_repaired=False)
            raise StateError("this peer's state is damaged in memory and on disk: start it again to download the state")
        self._replica.move_head(replace(self._replica.head, vectors=good.vectors, leaves=good.leaves))
        self.name(self._peer.me, reason, is_repaired=True)
        return False

    async def compute_again(self, value: Value, results: Sequence[Buffer], first: Successor) -> Successor:
        """The successor of a value, from checked inputs. Names this peer if `first` was another one.

        Raises:
            ProtocolError: an input is damaged, and the attempt must end.
        """
        for bitmap, data, digest in zip(value.contributors, results, value.chunk_digests, strict=True):
            if result_digest(bitmap, data) != digest:
                self._aggregator.end_reduction()  # the next try fetches the results, or reduces anew
                self.name(self._peer.me, "a bit of a result has flipped in its memory", is_repaired=True)
                raise ProtocolError(f"a result of round {value.round} is damaged here")
            await asyncio.sleep(0)
        was_intact = await self.ensure_intact()
        second = await self._replica.compute(results, first.peers)
        if was_intact and second.state_digest != first.state_digest:
            self.name(self._peer.me, "it computed one outer step twice, with two outcomes", is_repaired=True)
        return second

    def name(self, peer: PeerId, reason: str, *, is_repaired: bool) -> None:
        self._peer.sink(
            events.HardwareFault(round=self._replica.round, peer=peer, reason=reason, is_repaired=is_repaired)
        )
