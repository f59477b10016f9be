"""The regions of the peers in tests of borders."""

WHERE = ("DE", "DE", "DE", "JP", "JP", "JP")
