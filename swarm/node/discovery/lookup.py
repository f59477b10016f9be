"""Asks the node at an address who it is, and which run it serves.

This uses a session (`net/session/`) on every system, because that needs no libp2p daemon, and because a listener names
its own key in the handshake. The dialler's key is made for this one question.
"""

import asyncio

from multiaddr import Multiaddr

from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.clock import unix_s
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import peer_of, without_peer
from swarm.net.calls import Caller
from swarm.net.dial_out import DialOutTransport
from swarm.net.invite import Invite
from swarm.net.proxy import Proxy, ProxyError, Target, is_exempt
from swarm.net.session.dialling import DIAL_ERRORS, describe_failure
from swarm.net.session.handshake import identify_listener
from swarm.net.transport import StreamLostError, closed_on_error
from swarm.net.tunnels import Streams, target_of
from swarm.node.discovery.charters import ask_charter, quiet
from swarm.node.discovery.entry import REACH_LIMIT_S
from swarm.node.discovery.known_runs import RunAtAddress
from swarm.node.discovery.network import request_only_transport
from swarm.sovereignty.ledger import Ledger
from swarm.text.escaping import printable


async def look_up(address: Multiaddr) -> RunAtAddress:
    """Return the run at an address. If the address ends in a peer id, only that peer may answer.

    Raises:
        NetworkError: Nobody answers, or another program or peer does.
        CharterError: The node's charter is invalid.
    """
    target = target_of(address)
    peer = await _identify(target)
    host_and_port = without_peer(str(address))
    if host_and_port != str(address) and peer != peer_of(address):
        raise NetworkError(
            f"the server at {target} has another key than the one in this address: ask the run's host for its "
            "present address or invite"
        )

    full_address = Multiaddr(f"{host_and_port}/p2p/{peer}")
    charter = await _fetch_charter(full_address)
    invite = Invite(run_id(charter), (str(full_address),))
    return RunAtAddress(str(address), invite, printable(charter.run.name))


async def _fetch_charter(address: Multiaddr) -> Charter:
    """Return the verified founding charter of the node at a full address."""
    transport = DialOutTransport(Identity.generate(), quiet)
    try:
        await transport.connect([address])
        with Ledger(None, unix_s) as ledger:
            _, charter = await ask_charter(Caller(request_only_transport(transport, ledger)), [address])
    except StreamLostError as error:
        raise NetworkError(f"{error}; try again") from None
    finally:
        await transport.close()
    return charter


async def _identify(target: Target) -> PeerId:
    """Return the id of the node that listens at a host and port. Raises NetworkError."""
    reader, writer = await _connect(target)
    try:
        with closed_on_error(writer.close):
            async with asyncio.timeout(REACH_LIMIT_S):
                listener = await identify_listener(reader, writer)
    except (TimeoutError, *DIAL_ERRORS):
        raise NetworkError(
            f"the program at {target} is no Tapestry server, or one before release 0.11: check the host and the port, "
            "or give the run's invite"
        ) from None
    listener.connection.close()
    return listener.proof.listener


async def _connect(target: Target) -> Streams:
    """Open a TCP connection, directly or else through the environment's proxy. Raises NetworkError."""
    try:
        async with asyncio.timeout(REACH_LIMIT_S):
            return await asyncio.open_connection(target.host, target.port)
    except (OSError, ValueError) as error:
        failure = f"nobody answers at {target} ({describe_failure(error)})"

    try:
        proxy = None if is_exempt(target) else Proxy.from_environment()
        if proxy is not None:
            return await proxy.tunnel(target)
    except ProxyError as error:
        raise NetworkError(f"{failure} directly, and {error}") from None
    raise NetworkError(f"{failure}: check the address, and that the run's server is running")
