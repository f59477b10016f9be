"""The bootstrap node: the server at a known address that new peers contact first.

It serves the charter, the initial weights and the DHT. `node.py` is the plain server, and `auxiliary.py` runs it as an
auxiliary peer, which also averages, votes and stores the model.
"""
