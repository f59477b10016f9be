"""Keeps a bootstrap node that has lost its state folder from signing a second chain.

Such a node does not know which rounds it has voted in, and the peer that gives it the model may be behind. As the only
voter it would decide those rounds again. So it then votes only after a founder's restart, which every peer follows.
"""

from swarm import events
from swarm.compat.charters import auxiliary_server_ids
from swarm.round.acceptor import Acceptor
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.storage.store import Store

_ADVICE = (
    "this node is the only voter, and has lost its votes: start the peers with the newest rounds, then type "
    "`tapestry run recover INVITE --identity KEY --anyway`"
)


async def suspend(store: Store) -> None:
    """Durably refuses to vote. Call it before the folder gets any state."""
    await Acceptor(store).begin_term(0, 1)


async def review_suspension(local: LocalPeer, replica: Replica) -> None:
    """Lifts a suspension if other voters decide with this one. Call it before the first round."""
    # Restarts begin far higher terms (`ballot_term`), so the next term is never a real one.
    suspended = replica.voter_set.term + 1
    if local.me not in auxiliary_server_ids(replica.run.genesis.charter) or replica.acceptor.state.term not in (
        1,
        suspended,
    ):
        return
    if replica.voter_set.has_quorum({local.me}):
        await replica.acceptor.begin_term(0, suspended)
        local.sink(events.Note(text=_ADVICE, is_warning=True))
    else:
        await replica.acceptor.start_over()
