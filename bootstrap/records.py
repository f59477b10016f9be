"""Keeps a plain bootstrap node's records up to date. It can then tell the newest round while all peers rest."""

from contextlib import suppress

from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain
from swarm.sync.forks import find_fork

_ASK_LIMIT_S = 5.0


async def follow(run: Run, chain: StoredChain, store: Store, caller: Caller, peer: PeerId) -> None:
    """Verifies and saves a peer's records, if they lead further or are the better chain. Raises StateError."""
    with suppress(StreamLostError, ProtocolError):  # another peer is asked next time
        status = await caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        ours = chain.mark
        if status.head_digest == ours.digest:
            return
        fork = await find_fork(run, store, caller, peer, our_round=ours.round, their_round=status.head, first_look=1)
        if fork is None or not fork.is_theirs_better or chain.mark is not ours:
            return
        for round_number in range(ours.round, fork.at.round, -1):
            store.set_aside_record(round_number)
        chain.mark = fork.at
        for decided in fork.theirs:
            await chain.advance(decided.record)
