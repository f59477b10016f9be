"""Helpers for tests that use the WAN lab, which builds an emulated network out of Linux network namespaces."""

from benchmarks.wan.probe import Transfer
from benchmarks.wan.topology import SUPER_PACKET_BYTES


def used_capacity_share(carried_bytes: int, rate_bps: int, transfer: Transfer) -> float:
    """Return the share of a link's capacity that a transfer has used."""
    # The rate limiter starts with a full token bucket, which lets one more packet through.
    capacity_bytes = rate_bps / 8 * transfer.seconds + SUPER_PACKET_BYTES
    return carried_bytes / capacity_bytes
