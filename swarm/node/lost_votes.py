"""Keeps a bootstrap node that has lost its state folder from signing a second chain.

Such a node no longer knows in which rounds it has voted, and the peer from which it downloads the model may be behind.
If it is the only voter, it would decide those rounds a second time. Its voting is therefore suspended until the
founders sign a restart, which every peer follows.

The suspension is stored in the Paxos acceptor. Ballots belong to a *term*, which only restarts raise, and they raise it
in large steps. The acceptor is moved to a term in between, so it refuses the current ballots but not those after the
next restart.
"""

from swarm import events
from swarm.compat.charters import auxiliary_server_ids
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.store import Store

_INITIAL_SUSPENSION_TERM = 1
_ADVICE = (
    "this node is the only voter, and has lost its votes: start the peers with the newest rounds, then type "
    "`tapestry run recover INVITE --identity KEY --anyway`"
)


async def suspend(store: Store) -> None:
    """Durably suspend voting. Call this before any state is written to the folder."""
    await Acceptor(store).begin_term(0, _INITIAL_SUSPENSION_TERM)


async def review_suspension(local: LocalPeer, replica: Replica) -> None:
    """Lift a suspension if this node cannot decide rounds alone, or else renew it. Call this before the first round."""
    if local.me not in auxiliary_server_ids(replica.run.genesis.charter):
        return
    # Restarts begin far higher terms (`ballot_term`), so the term after the current one is never a real one.
    suspension_term = replica.voter_set.term + 1
    if replica.acceptor.state.term not in (_INITIAL_SUSPENSION_TERM, suspension_term):
        return

    if replica.voter_set.has_quorum({local.me}):
        await replica.acceptor.begin_term(0, suspension_term)
        local.sink(events.Note(text=_ADVICE, is_warning=True))
    else:
        await replica.acceptor.start_over()
