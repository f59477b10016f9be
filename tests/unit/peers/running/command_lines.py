"""Sample command lines that start a peer."""

from tests.unit.charter import samples

BOOTSTRAP_ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{samples.PEERS[1].peer_id}"
PEER = samples.PEERS[0]
