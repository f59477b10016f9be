"""How a peer finds others and is found by them: announcements in the DHT, remembered addresses, and reachability."""
