"""A run of four members, and the documents with which the first one, or a thief of its key, changes the rules."""

from collections.abc import Sequence

from msgspec.structs import replace

from swarm.charter import epochs, key_change, passport, proposal
from swarm.charter.admission import Admitted, Refused
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyHistory, SignedKeyChange
from swarm.charter.manifest import Charter, Founders
from swarm.charter.revocation import LEAVES, Revocation, SignedRevocation
from swarm.charter.withdrawal import Withdrawal
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

OLD, *OTHERS = MEMBER_KEYS[:4]
RECOVERY, NEW, NEWER, THIEF, NEW_RECOVERY = (peer_identity(500 + number) for number in range(5))
OWN_PEER = peer_identity(0).peer_id
THIEFS_PEER = peer_identity(50).peer_id


def charter_of(*, recovery_key: PeerId = RECOVERY.peer_id, needs: str = "0.11") -> Charter:
    """Return a charter of four founding members, any three of which can amend it. All four must sign a restart."""
    charter = legacy_charter(4, members=4)
    members = (replace(charter.members[0], recovery_key=recovery_key), *charter.members[1:])
    founders = Founders(keys=tuple(member.key for member in members), threshold=4)
    return change_charter(charter, needs=needs, members=members, founders=founders)


WITHOUT_LOG = Rules.genesis(charter_of())
WITH_LOG = Rules.genesis(change_charter(charter_of(needs="0.12"), governance={"ordered_log": True}))


def history_in(rules: Rules) -> KeyHistory:
    return rules.revoked.history_of(rules.charter.members[0])


def change(
    rules: Rules, signer: Identity, key: Identity, *, recovery_key: Identity | None = None, term: int = 0
) -> bytes:
    """Return the first member's change to a new key, which keeps its own peer."""
    signed = proposal.new_key_change(
        rules, history_in(rules), signer, key=key, recovery_key=recovery_key, peers=[OWN_PEER], term=term
    )
    return epochs.encode(signed)


def edited(data: bytes, signers: Sequence[Identity], **fields: object) -> bytes:
    """Return a change with other contents and signatures."""
    document = epochs.decode(data)
    assert isinstance(document, SignedKeyChange)
    payload = replace(document.change, **fields)
    signatures = ()
    for signer in signers:
        message = key_change.key_change_bytes(payload)
        signatures = with_signature(signatures, signer, key_change.KEY_CHANGE_DOMAIN, message)
    return epochs.encode(SignedKeyChange(change=payload, signatures=signatures))


def verdict_on(rules: Rules, signer: Identity, peer: PeerId, role: passport.Role = "peer") -> Admitted | Refused:
    signed = passport.issue(
        signer, rules.charter, peer, "DE", passport.RUN_END, CREATED_S, role, run=rules.run_id, member="m0"
    )
    return rules.admit(signed, peer, CREATED_S)


def signed_by(rules: Rules, revocation: Revocation, signers: Sequence[Identity]) -> bytes:
    document = SignedRevocation(revocation=revocation)
    for signer in signers:
        document = proposal.add_signature(document, rules, signer)
    return proposal.encode(document)


def leave(rules: Rules, key: Identity) -> bytes:
    return signed_by(rules, Revocation(run_id=rules.run_id, key=key.peer_id, reason=LEAVES), [key])


def withdraw(rules: Rules, key: Identity, first_round: int = 3) -> bytes:
    data = Withdrawal(id="a" * 64, member="m0", kind="dataset", first_round=first_round)
    return signed_by(rules, Revocation(run_id=rules.run_id, key=key.peer_id, reason="no licence", data=data), [key])


def ban(rules: Rules, signers: Sequence[Identity], *, peer: PeerId | None = None, digest: str = "") -> bytes:
    """Return a revocation of the first member's passports, as the first signer's command would write it."""
    issuer = history_in(rules).key
    revocation = proposal.new_revocation(rules, signers[0].peer_id, issuer, "noise", peer=peer, passport=digest)
    return signed_by(rules, revocation, signers)
