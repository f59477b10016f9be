"""The chain of a run as a visitor sees it: an export, the page, or a founder's command.

Records that an earlier visit has kept spare their download, and count as far as a donor stands on them. A restart
counts as soon as a donor shows it, since the rounds after it are given up even if no record follows it yet.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from swarm.chain.position import ChainPosition, stored_end
from swarm.chain.restarts import ballot_term, read_restarts, voters_named_by
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain
from swarm.sync.client import ChainClient

ASK_LIMIT_S = 5.0
BOOTSTRAP = "bootstrap"
"""The phase in a bootstrap node's status."""


class VisitorChain(ChainClient):
    """Call `look`, then `update`. Both may be repeated with other donors."""

    def __init__(self, run: Run, caller: Caller, say: Callable[[str], None], store: Store | None = None) -> None:
        """`say` gets the current work, for a display of progress. `store` keeps the records (`cached_records`)."""
        stored = StoredChain(run, store or MemoryStore(), ChainPosition.genesis(run))
        super().__init__(stored, say, say)
        self._caller = caller
        self._end, stored.position = stored.start, stored_end(run, stored.store.load_record)
        self.donors: dict[PeerId, wire.Status] = {}
        """The donors that answered the last look."""
        self.refusal = ""
        """Why the last donor without an answer gave none."""
        self.restart: Restart | None = None
        """The newest restart that a donor has shown."""

    @property
    def pending_restart(self) -> Restart | None:
        """That restart, if no record carries it yet."""
        is_new = self.restart is not None and ballot_term(self.stored.run, self.restart) > self.end.voter_set.term
        return self.restart if is_new else None

    @property
    def voters(self) -> VoterSet:
        """The voters of the open round."""
        restart = self.pending_restart
        return self.end.voter_set if restart is None else voters_named_by(self.stored.run, restart)

    @property
    def has_only_bootstrap_nodes(self) -> bool:
        """Whether no peer has answered. A plain bootstrap node has no trained model, and in a consortium no records."""
        return all(status.phase == BOOTSTRAP for status in self.donors.values())

    @property
    def cached_round(self) -> int:
        """The last round that this or an earlier visit has verified, unless a restart has taken it back."""
        restart = self.pending_restart
        if restart is not None and ballot_term(self.stored.run, restart) > self.stored.position.voter_set.term:
            return min(self.stored.position.round, restart.round)
        return self.stored.position.round

    def why_rounds_may_be_missing(self, announced: Collection[PeerId]) -> str:
        """Returns a reason for which the run may have rounds that no donor knows; empty if there is none.

        Args:
            announced: the peers that have an entry in the DHT.
        """
        if 0 < self.end.rules.last_round <= self.end.round:
            return ""  # the run has finished with this round
        if self.has_only_bootstrap_nodes:
            return "the bootstrap node may not know how far the run is"
        # Every round needs a quorum. So the run cannot have gone on unseen, unless the absent voters form one.
        absent = self.voters.voters.difference(announced, self.donors)
        if self.voters.has_quorum(absent):
            return "most of the run's voters do not answer"
        return ""

    async def look(self, donors: Sequence[PeerId]) -> None:
        """Asks donors for their heads and their restarts."""
        self.donors = {}
        await asyncio.gather(*map(self._ask, donors))

    async def update(self) -> None:
        """Goes to the end of the best chain that a donor proves."""
        self._progress("verifying the run's records")
        await self.sync(self._caller, self.donors)
        if (restart := self.pending_restart) is not None:  # the founders have taken later rounds back
            self._end = self.position(min(self.end.round, restart.round))

    async def _ask(self, donor: PeerId) -> None:
        run, ask = self.stored.run, self._caller.ask
        try:
            self.donors[donor] = await ask(donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, ASK_LIMIT_S)
        except (StreamLostError, ProtocolError) as error:
            self.refusal = str(error)
            return
        with suppress(StreamLostError, ProtocolError):
            told = await ask(donor, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, ASK_LIMIT_S)
            restart = read_restarts(told.documents, run)
            if self.restart is None or ballot_term(run, restart) > ballot_term(run, self.restart):
                self.restart = restart
