"""Brings members into a run by invitation, and carries their proposals until they have enough signatures."""
