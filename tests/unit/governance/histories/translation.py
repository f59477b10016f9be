"""Turns the model's documents into real, signed ones, and compares the product's rules with the model's."""

import hashlib
from functools import cache, lru_cache

from swarm.chain.run import Run
from swarm.charter import epochs, manifest, passport
from swarm.charter.admission import Admitted
from swarm.charter.amendment import AMENDMENT_DOMAIN, Amendment, SignedAmendment
from swarm.charter.cosigning import Signature, with_signature
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KEY_CHANGE_DOMAIN, KeyChange, SignedKeyChange, key_change_bytes, sign_recovery_key
from swarm.charter.revocation import LEAVES, REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.charter.withdrawal import Withdrawal
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.charters import consortium_charter, recovery_key
from tests.governing import change_charter
from tests.simulation import CREATED_S, MEMBER_KEYS
from tests.unit.governance.histories import model
from tests.unit.governance.histories.caching import CACHED
from tests.unit.governance.histories.drawing import PEERS

RUN = Run(consortium_charter(4, members=4))
FOUNDED = model.State(tuple(model.Member(member.name, member.name) for member in RUN.charter.members))


@cache
def identity_of(name: str) -> Identity:
    """Return the key that the model calls by this name."""
    for number, member in enumerate(FOUNDED.members):
        if name == member.first_key:
            return MEMBER_KEYS[number]
        if name == member.first_recovery_key:
            return recovery_key(number)
    return Identity.from_seed(hashlib.sha256(name.encode()).digest())


@cache
def id_of(name: str) -> PeerId:
    return identity_of(name).peer_id


@cache
def passport_of(member: str, issuer: str, peer: str) -> passport.SignedPassport:
    key = identity_of(issuer)
    return passport.issue(key, RUN.charter, id_of(peer), "DE", passport.RUN_END, CREATED_S, run=RUN.id, member=member)


@lru_cache(CACHED)
def encode(document: model.Document) -> bytes:
    """Return the file of a document."""
    statement = document.statement
    if isinstance(statement, model.Amendment):
        amendment = _amendment(statement)
        signatures = _signatures(document.signers, AMENDMENT_DOMAIN, epochs.amendment_bytes(amendment))
        return epochs.encode(SignedAmendment(amendment=amendment, signatures=signatures))
    if isinstance(statement, model.Keys):
        return _key_change(statement, document.signers[0])

    revocation = _revocation(statement)
    signatures = _signatures(document.signers, REVOCATION_DOMAIN, revocation_bytes(revocation))
    return epochs.encode(SignedRevocation(revocation=revocation, signatures=signatures))


def _signatures(signers: tuple[str, ...], domain: str, message: bytes) -> tuple[Signature, ...]:
    signatures: tuple[Signature, ...] = ()
    for signer in signers:
        signatures = with_signature(signatures, identity_of(signer), domain, message)
    return signatures


def _amendment(amendment: model.Amendment) -> Amendment:
    epoch, previous = _epoch_and_digest(amendment.previous)
    members = tuple(map(_entry, amendment.members))
    charter = change_charter(RUN.charter, members=members, run={"contact": amendment.contact})
    return Amendment(
        run_id=RUN.id, epoch=epoch + 1, previous=previous, from_round=amendment.from_round, charter=charter, reason="x"
    )


@lru_cache(CACHED)
def _epoch_and_digest(amendment: model.Amendment | None) -> tuple[int, str]:
    if amendment is None:
        return 0, RUN.id
    real = _amendment(amendment)
    return real.epoch, epochs.amendment_digest(real)


@cache
def _entry(member: model.Member) -> manifest.Member:
    if member in FOUNDED.members:
        return RUN.charter.members[FOUNDED.members.index(member)]
    key = identity_of(member.first_key)
    recovery = id_of(member.first_recovery_key)
    signature = sign_recovery_key(key, recovery)
    return manifest.Member(name=member.name, key=key.peer_id, recovery_key=recovery, recovery_signature=signature)


def _key_change(keys: model.Keys, signer: str) -> bytes:
    is_recovery = keys.changes_in_a_row == 0
    change = KeyChange(
        run_id=RUN.id,
        member=keys.member.name,
        first_key=id_of(keys.member.first_key),
        generation=keys.recoveries,
        serial=keys.changes_in_a_row,
        signer=id_of(signer),
        key=id_of(keys.key),
        recovery_key=id_of(keys.recovery_key) if is_recovery else PeerId(""),
        peers=tuple(sorted(map(id_of, keys.kept_peers))),
        epoch=0,
        term=0,
    )
    signers = (signer, keys.key, keys.recovery_key) if is_recovery else (signer, keys.key)
    signatures = _signatures(signers, KEY_CHANGE_DOMAIN, key_change_bytes(change))
    return epochs.encode(SignedKeyChange(change=change, signatures=signatures))


@lru_cache(CACHED)
def _revocation(statement: model.Statement) -> Revocation:
    match statement:
        case model.Expulsion(member):
            return Revocation(run_id=RUN.id, key=id_of(member.first_key), reason="expelled")
        case model.Ban(member, peer):
            return Revocation(run_id=RUN.id, key=id_of(member.first_key), peer=id_of(peer), reason="banned")
        case model.OwnBan(key, peer):
            return Revocation(run_id=RUN.id, key=id_of(key), peer=id_of(peer), reason="lost", ends_with_key=True)
        case model.Departure(key):
            return Revocation(run_id=RUN.id, key=id_of(key), reason=LEAVES)
        case model.Withdrawal(name, key, dataset):
            data = Withdrawal(id=_dataset_id(dataset), member=name, kind="dataset", first_round=1)
            return Revocation(run_id=RUN.id, key=id_of(key), reason="no licence", data=data)
        case _:
            raise AssertionError(statement)


def _dataset_id(dataset: int) -> str:
    return f"{dataset:064x}"


def assert_same_rules(rules: Rules, state: model.State) -> None:
    """Check all that a user can see of the rules: the charter, the keys, the withdrawals, and who is admitted."""
    assert (rules.epoch, rules.digest) == _epoch_and_digest(state.amendment), "the amendment in force"
    assert rules.charter.members == tuple(map(_entry, state.members)), "the charter's members"
    assert rules.member_keys == set(map(id_of, state.voting_keys)), "the keys that sign proposals"
    assert rules.threshold == state.threshold, "the threshold"

    withdrawals = [statement for statement in state.decided if isinstance(statement, model.Withdrawal)]
    assert set(rules.revoked.withdrawals) == set(map(_revocation, withdrawals)), "the withdrawals"

    for member in state.members:
        history = state.key_history(member)
        assert rules.revoked.history_of(_entry(member)).recovery_key == id_of(history[-1].recovery_key), member
        for keys in history:
            for peer in PEERS:
                verdict = rules.admit(passport_of(member.name, keys.key, peer), id_of(peer), CREATED_S)
                assert isinstance(verdict, Admitted) == state.admits(member, keys.key, peer), (keys, peer)
