"""The network: streams of typed frames between authenticated peers, and the DHT in which peers find each other.

This package only carries frames; `swarm.round` gives them their meaning. Every frame is defined in `swarm.net.wire`.
Read `transport.py` first: libp2p and the in-memory network of the tests both implement it. Every frame that leaves goes
through `audited.py`.
"""
