"""Verifies the signature, passport, run and age of announcements, and defines how often they are renewed.

An announcement is a peer's signed entry in the DHT, with its addresses and progress. Anyone can try to write to the
DHT, so both the readers and the nodes that store an entry verify it.
"""

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.passport import Passport
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import AuthorCache, PeerId
from swarm.net import wire
from swarm.sovereignty.privacy import find_fault

ANNOUNCEMENT_LIFETIME_S = 30.0
_RENEWALS_PER_ROUND = 5
MAX_IDLE_PERIOD_S = 60.0
_RENEWALS_PER_LIFETIME = 3
MAX_CLOCK_SKEW_S = 600.0
"""An entry whose time is further than this from the local clock is ignored, although its peer may still join."""
_CACHED_PER_PEER = 2
"""The number of verified entries that are cached for each peer. Most are unchanged when the DHT is next read."""


def idle_period_s(run: Run) -> float:
    """Return how long a peer may go without using the DHT: longer for long rounds, and 0 without `round_seconds`."""
    # The genesis charter keeps authors and DHT nodes in agreement on lifetimes while an amendment spreads.
    return min(run.genesis.charter.training.round_seconds / _RENEWALS_PER_ROUND, MAX_IDLE_PERIOD_S)


def lifetime_s(run: Run) -> float:
    """Return how long the DHT keeps an announcement."""
    return max(ANNOUNCEMENT_LIFETIME_S, _RENEWALS_PER_LIFETIME * idle_period_s(run))


def read_announcement(data: bytes, run: Run, now_s: float) -> wire.Announcement | None:
    """Return an announcement if it is recent and its peer has signed it under a valid passport, or else None."""
    verified = _verify(data, run)
    if verified is None:
        return None

    entry, passport = verified
    is_recent = abs(now_s - entry.at) <= MAX_CLOCK_SKEW_S
    is_passport_current = passport.not_before <= now_s < passport.expires
    return entry if is_recent and is_passport_current else None


def kept_until_s(data: bytes, peer: PeerId, run: Run, now_s: float) -> float | None:
    """Return when the DHT must drop a peer's entry, by its author's clock, or None if it must not store it at all."""
    entry = read_announcement(data, run, now_s)
    if entry is None or entry.peer != peer:
        return None
    return entry.at + lifetime_s(run)


def read_old_announcement(data: bytes, run: Run) -> wire.Announcement | None:
    """Return a validly signed announcement of any age, or else None. Only its addresses may be used."""
    verified = _verify(data, run)
    if verified is None:
        return None
    entry, _ = verified
    return entry


def _verify(data: bytes, run: Run) -> tuple[wire.Announcement, Passport] | None:
    try:
        sealed = wire.decode(data, wire.Sealed)
    except ProtocolError:
        return None
    return _verify_cached(sealed.author, sealed, run)


def _verify_sealed(sealed: wire.Sealed, run: Run) -> tuple[wire.Announcement, Passport] | None:
    """Make the checks that do not depend on the current time, and whose result can therefore be cached."""
    try:
        entry = wire.unseal(sealed, wire.Announcement)
        signed = passports.decode(entry.passport)
    except ProtocolError, PassportError:
        return None

    if entry.run_id != run.id or entry.peer != sealed.author:
        return None
    if not all(0 <= number <= wire.MAX_ROUND for number in (entry.round, entry.tokens, entry.tokens_per_s)):
        return None
    if entry.privacy is not None and find_fault(entry.privacy) is not None:
        return None

    verdict = run.rules.admit(signed, entry.peer, signed.payload.not_before)
    if not isinstance(verdict, Admitted) or verdict.passport.role != "peer":
        return None
    # The region must be the certified one, because it selects relays for frames that must not cross a border.
    if entry.region != verdict.passport.region:
        return None
    return entry, verdict.passport


_verify_cached = AuthorCache(_verify_sealed, max_authors=wire.MAX_PEERS, results_per_author=_CACHED_PER_PEER)
