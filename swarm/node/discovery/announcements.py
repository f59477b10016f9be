"""Verifies announcements from the DHT: signature, passport, run and age."""

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.passport import Passport
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import AuthorCache, PeerId
from swarm.net import wire
from swarm.sovereignty.privacy import find_fault

ANNOUNCEMENT_LIFETIME_S = 30.0
_RENEWALS_A_ROUND = 5
LONGEST_REST_S = 60.0
_RESTS_A_LIFETIME = 3
MAX_CLOCK_SKEW_S = 600.0
"""An entry further from this machine's clock is ignored; its peer may still join."""
_REMEMBERED = 2
"""Entries of one peer whose verdicts are remembered: most entries are the same bytes at the next look."""


def rest_s(run: Run) -> float:
    """Seconds that a peer may leave the DHT alone; 0 without `round_seconds`. Long rounds need little news."""
    # By the genesis charter, so that authors and DHT nodes agree on lifetimes while an amendment spreads.
    return min(run.genesis.charter.training.round_seconds / _RENEWALS_A_ROUND, LONGEST_REST_S)


def lifetime_s(run: Run) -> float:
    """Seconds for which the DHT keeps an announcement."""
    return max(ANNOUNCEMENT_LIFETIME_S, _RESTS_A_LIFETIME * rest_s(run))


def read_announcement(data: bytes, run: Run, now_s: float) -> wire.Announcement | None:
    """An announcement that its peer signed under an admitted passport and that is fresh, or None."""
    found = _verified(data, run)
    if found is None:
        return None
    entry, passport = found
    is_fresh = abs(now_s - entry.at) <= MAX_CLOCK_SKEW_S and passport.not_before <= now_s < passport.expires
    return entry if is_fresh else None


def kept_until_s(data: bytes, peer: PeerId, run: Run, now_s: float) -> float | None:
    """When the DHT must drop a peer's entry, by the author's clock; None if it may not keep the entry at all."""
    entry = read_announcement(data, run, now_s)
    return None if entry is None or entry.peer != peer else entry.at + lifetime_s(run)


def read_old_announcement(data: bytes, run: Run) -> wire.Announcement | None:
    """Like `read_announcement`, for an entry of any age: only its addresses may be used."""
    found = _verified(data, run)
    return None if found is None else found[0]


def _verified(data: bytes, run: Run) -> tuple[wire.Announcement, Passport] | None:
    try:
        sealed = wire.decode(data, wire.Sealed)
    except ProtocolError:
        return None
    return _remembered(sealed.author, sealed, run)


def _judge(sealed: wire.Sealed, run: Run) -> tuple[wire.Announcement, Passport] | None:
    """Makes the checks that do not depend on the time."""
    try:
        entry = wire.unseal(sealed, wire.Announcement)
        signed = passports.decode(entry.passport)
    except (ProtocolError, PassportError):
        return None
    if entry.run_id != run.id or entry.peer != sealed.author or not 0 <= entry.round <= wire.MAX_ROUND:
        return None
    if not 0 <= entry.tokens <= wire.MAX_ROUND or not 0 <= entry.tokens_per_s <= wire.MAX_ROUND:
        return None
    if entry.privacy is not None and find_fault(entry.privacy) is not None:
        return None
    verdict = run.rules.admit(signed, entry.peer, signed.payload.not_before)
    if not isinstance(verdict, Admitted) or verdict.passport.role != "peer":
        return None
    if entry.region != verdict.passport.region:  # relays are chosen by it, for frames that must not cross a border
        return None
    return entry, verdict.passport


_remembered = AuthorCache(_judge, authors=wire.MAX_PEERS, each=_REMEMBERED)
