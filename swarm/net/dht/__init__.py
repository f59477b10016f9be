"""The Kademlia DHT in which the peers of a run find each other. Begin with `kademlia.py`."""
