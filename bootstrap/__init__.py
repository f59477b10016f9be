"""The bootstrap node: a known address that serves the charter, state 0 and the DHT."""
