"""Limits how often each host may begin a handshake, which costs the node a key exchange and two signatures."""

from swarm.net.slots import site_of

BURST = 256
"""As many as a host may have sessions, so that all peers behind one router can return at once after a restart."""
INTERVAL_S = 0.25
"""After a burst, a host gets one more handshake in each such interval."""
_MAX_SITES = 8192


class HandshakeRate:
    """A token bucket for each site. It forgets the site that it has not heard from for the longest time."""

    def __init__(self) -> None:
        self._full_at_s: dict[str, float] = {}
        """When each site's bucket will be full again, in the order of their last attempts."""

    def allows(self, host: str, now_s: float) -> bool:
        """Return whether a host may begin a handshake now, and count it if so."""
        site = site_of(host)
        full_at_s = max(now_s, self._full_at_s.pop(site, now_s))
        used_tokens = (full_at_s - now_s) / INTERVAL_S
        is_allowed = used_tokens + 1 <= BURST
        self._full_at_s[site] = full_at_s + INTERVAL_S if is_allowed else full_at_s

        if len(self._full_at_s) > _MAX_SITES:
            del self._full_at_s[next(iter(self._full_at_s))]
        return is_allowed
