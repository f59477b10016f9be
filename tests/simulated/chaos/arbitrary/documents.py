"""Lets a faulty member send arbitrary governance documents to arbitrary peers.

It signs whatever its own keys can: bans, withdrawals, rival key changes, its departure, and proposals that nobody else
has signed. It mixes those with the honest peers' documents and with nonsense, in any order, and vouches for logs that
no record has carried. Each peer gets another selection.
"""

import random
from contextlib import suppress
from itertools import count

from msgspec.structs import replace

from swarm.charter import epochs
from swarm.charter import passport as passports
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyHistory, draft_key_change, sign_key_change
from swarm.charter.log import Log
from swarm.charter.revocation import LEAVES, REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.round.context import Context
from tests.charters import recovery_key
from tests.governing import make_amendment
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.swarm_helpers import id_of
from tests.simulation import MEMBER_KEYS, peer_identity

_FIRST_NEW_KEY = 5_000
_MAX_PER_MESSAGE = 6
_CHANCE_OF_SHUTTING_ITSELF_OUT = 0.03
"""A member without a peer can send nothing more, so it rarely bans its own peer or leaves."""


class DocumentForger:
    """Makes the messages of one faulty member."""

    def __init__(self, swarm: Swarm, number: int) -> None:
        self._swarm = swarm
        self._random = random.Random(f"documents {swarm.plan.seed} {number}")
        self._number = number
        member = swarm.machines[number].member
        assert member is not None
        self._member = swarm.charter.members[member]
        self._recovery_key = recovery_key(member)
        self._keys = {MEMBER_KEYS[member].peer_id: MEMBER_KEYS[member]}
        """All keys that it has ever made, by their ids."""
        self._serial = count(_FIRST_NEW_KEY + 1_000 * number)
        self._made: list[bytes] = []

    def draw_message(self, recipient: Context) -> wire.PushDocuments:
        """Return documents for a peer. The member knows that peer's rules, so most of its new ones are valid there."""
        rng = self._random
        store = recipient.replica.rulebook.document_store
        log = store.log.extended(store.requests) if rng.random() < 0.7 else store.log
        documents: list[bytes] = []
        for _ in range(rng.randint(1, _MAX_PER_MESSAGE)):
            with suppress(CharterError):  # Its keys may have been changed too often.
                documents.append(self._draw_document(log.rules, store.held))
                log = log.extended(documents[-1:])
        if rng.random() < 0.3:
            rng.shuffle(documents)
        return wire.PushDocuments(tuple(documents), self._vouch_for(log) if rng.random() < 0.5 else ())

    def _draw_document(self, rules: Rules, held: tuple[bytes, ...]) -> bytes:
        rng = self._random
        earlier = [*held, *self._made]
        if earlier and rng.random() < 0.25:
            self._count("replayed")
            return rng.choice(earlier)
        if rng.random() < 0.05:
            self._count("nonsense")
            return rng.randbytes(rng.randrange(200))

        history = rules.revoked.history_of(self._member)
        makers = (self._ban, self._ban, self._withdrawal, self._key_change, self._key_change, self._lone_proposal)
        make = self._departure if rng.random() < _CHANCE_OF_SHUTTING_ITSELF_OUT / 3 else rng.choice(makers)
        data = make(rules, history)
        self._count(make.__name__.strip("_").replace("_", " "))
        self._made.append(data)
        self._swarm.faulty_documents.add(data)
        return data

    def _count(self, kind: str) -> None:
        self._swarm.counts["faulty_documents"][kind] += 1

    def _signing_key(self, history: KeyHistory) -> Identity:
        """Return the member's current key, or sometimes one that is replaced or has lost."""
        is_current = self._random.random() < 0.85
        return self._keys[history.key] if is_current else self._random.choice(list(self._keys.values()))

    def _ban(self, rules: Rules, history: KeyHistory) -> bytes:
        key = self._signing_key(history)
        is_own_peer = self._random.random() < _CHANCE_OF_SHUTTING_ITSELF_OUT
        peer = id_of(self._number if is_own_peer else next(self._serial))
        return _signed(Revocation(run_id=rules.run_id, key=key.peer_id, peer=peer, reason="x", ends_with_key=True), key)

    def _withdrawal(self, rules: Rules, history: KeyHistory) -> bytes:
        key = self._signing_key(history)
        data = Withdrawal(id=f"{next(self._serial):064x}", member=self._member.name, kind="dataset", first_round=1)
        return _signed(Revocation(run_id=rules.run_id, key=key.peer_id, reason="x", data=data), key)

    def _departure(self, rules: Rules, history: KeyHistory) -> bytes:
        key = self._signing_key(history)
        return _signed(Revocation(run_id=rules.run_id, key=key.peer_id, reason=LEAVES), key)

    def _key_change(self, rules: Rules, history: KeyHistory) -> bytes:
        """Return a change of its key, which may claim the other members' keys as its own former ones."""
        rng = self._random
        signer = self._recovery_key if rng.random() < 0.3 else self._keys[history.key]
        new_key = peer_identity(next(self._serial))
        self._keys[new_key.peer_id] = new_key
        keeps_peers = rng.random() > _CHANCE_OF_SHUTTING_ITSELF_OUT
        peers = map(id_of, self._swarm.faulty) if keeps_peers else ()
        change = draft_key_change(
            history, signer.peer_id, run_id=rules.run_id, key=new_key.peer_id, peers=peers, term=0
        )
        if change.is_recovery and rng.random() < 0.5:
            change = replace(change, former_keys=tuple(sorted(rules.member_keys)), epoch=rules.epoch + 1)
        return epochs.encode(sign_key_change(change, history, [signer, new_key]))

    def _lone_proposal(self, rules: Rules, history: KeyHistory) -> bytes:
        """Return an amendment or an expulsion that only this member has signed."""
        key = self._signing_key(history)
        if self._random.random() < 0.5:
            return make_amendment(rules, [key], governance={"amend_threshold": 1})
        victim = self._random.choice(sorted(rules.member_keys - {history.key}))
        return _signed(Revocation(run_id=rules.run_id, key=victim, reason="x"), key)

    def _vouch_for(self, log: Log) -> tuple[wire.Sealed, ...]:
        passport = passports.encode(self._swarm.passports[self._number])
        head = wire.LogHead(log.rules.run_id, len(log.documents), log.rules.in_force, passport)
        self._count("signed head")
        return (wire.seal(peer_identity(self._number), head),)


def _signed(revocation: Revocation, key: Identity) -> bytes:
    signatures = with_signature((), key, REVOCATION_DOMAIN, revocation_bytes(revocation))
    return epochs.encode(SignedRevocation(revocation=revocation, signatures=signatures))
