"""Sessions: the connections by which a machine without the libp2p daemon reaches dialable nodes."""
