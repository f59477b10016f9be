"""Signs a passport for a waiting newcomer and leaves it at the run's nodes, where the newcomer asks for it.

A throw-away identity delivers the passport. The nodes need no trust, since only the member's signature counts.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.net.transport import StreamLostError
from swarm.node.discovery.charters import ask_charter, ask_documents, governed
from swarm.node.discovery.client_network import fresh_identity, from_outside, strangers_door
from swarm.node.discovery.entry import by_peer, no_way_in, reach
from swarm.node.discovery.network import Network
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore

Sign = Callable[[Run], SignedPassport]
"""Signs a passport for a run under the rules in force."""
_LIMIT_S = 5.0


async def hand_over(invite: Invite, sign: Sign) -> SignedPassport:
    """Leaves the passport at the nodes of the invite.

    Raises:
        NetworkError: none of the nodes answers.
        PassportError: the nodes refuse the passport, or the passport's peer does not wait there.
    """
    with fresh_identity() as key:
        return await from_outside(key, partial(_sign_and_give, invite, sign))


async def _sign_and_give(invite: Invite, sign: Sign, network: Network) -> SignedPassport:
    addresses = [parse_join_address(text) for text in invite.addresses]
    entries = await reach(network.transport, by_peer(addresses))
    if not entries:
        cause = f"nobody answers at {' or '.join(invite.addresses)}"
        raise no_way_in(network.transport, addresses, cause, "is the run's bootstrap node running?")
    with Ledger(None, unix_s) as ledger:
        caller = Caller(strangers_door(network.transport, ledger))
        _, charter = await ask_charter(caller, entries, invite.run_id)
        signed = sign(await governed(Run(charter), await ask_documents(caller, entries), MemoryStore()))
        answers = await asyncio.gather(*(_give(caller, peer_of(each), signed) for each in entries))
    if True in answers:
        return signed
    refusal = next((answer for answer in answers if isinstance(answer, str)), None)
    if refusal is not None:
        raise PassportError(f"the passport was not taken: {refusal}")
    raise PassportError(
        f"no peer {signed.payload.peer_id} waits for this run: compare the id with what `tapestry join` shows there"
    )


async def _give(caller: Caller, node: PeerId, signed: SignedPassport) -> bool | str:
    """Whether the passport's peer waits at this node, or the reason why the node refuses the passport."""
    try:
        answer = await caller.ask(
            node, wire.GivePassport(passports.encode(signed)), wire.PassportTaken, wire.MAX_REQUEST_BYTES, _LIMIT_S
        )
    except (StreamLostError, ProtocolError) as error:
        return str(error)
    return answer.waits
