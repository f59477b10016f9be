"""The network: streams of typed messages (frames) between authenticated peers, and the DHT in which peers meet.

This package only carries frames, and `swarm.round` gives them their meaning. Read `transport.py` first, which defines
the interfaces that libp2p and the tests' in-memory network both implement. `swarm.net.wire` defines every frame, and
`audited.py` checks each outgoing frame against its permit and writes it to the ledger.
"""
