"""Finding other peers and being found: the DHT's announcements, remembered addresses, and reachability."""
