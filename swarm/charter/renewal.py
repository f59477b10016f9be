"""Keeps a peer's own passport. A volunteer signs a new one when half of the old one's time has passed.

The passport is renewed when it is read, not by a timer. So the first frame after a long sleep carries a valid one.
Other peers check a passport when a stream opens, and open streams go on. Service on record belongs to the key.
"""

from collections.abc import Callable

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.clock import WallClock
from swarm.identity.key import Identity

VOLUNTEER_S = 30 * 86_400


class OwnPassport:
    """The passport that a peer shows in every hello, join and announcement."""

    def __init__(
        self, signed: SignedPassport, identity: Identity, rules: Callable[[], Rules], wall_clock: WallClock
    ) -> None:
        """`rules` returns the rules in force."""
        self._signed = signed
        self._encoded = passports.encode(signed)
        self._identity = identity
        self._rules = rules
        self._wall_clock = wall_clock

    @property
    def is_volunteer(self) -> bool:
        return self._signed.signer == self._identity.peer_id

    def signed(self) -> SignedPassport:
        self._renew()
        return self._signed

    def encoded(self) -> bytes:
        self._renew()
        return self._encoded

    def _renew(self) -> None:
        payload, now_s = self._signed.payload, self._wall_clock()
        if not self.is_volunteer or now_s < (payload.not_before + payload.expires) / 2:
            return
        rules = self._rules()
        # A withdrawn passport has no successor, and neither has one whose region the charter has changed.
        if isinstance(rules.admit(self._signed, payload.peer_id, payload.not_before), Admitted):
            self._signed = passports.volunteer(
                self._identity, rules.charter, payload.jurisdiction, now_s + VOLUNTEER_S, now_s, run=rules.run_id
            )
            self._encoded = passports.encode(self._signed)
