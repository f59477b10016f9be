"""Builds the signed documents that change a run's rules, as the commands do, with the keys that a test names.

An *amendment* replaces the charter from some round on, and begins a new *epoch*. A *revocation* withdraws passports.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from swarm.charter.amendment import AMENDMENT_DOMAIN, Amendment, SignedAmendment, amendment_bytes
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules, encode
from swarm.charter.manifest import Charter
from swarm.charter.revocation import REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId


def change_charter(charter: Charter, **tables: Any) -> Charter:
    """Return the charter with some tables replaced. A dict, as in `reduce={"levels": 2}`, replaces only its keys."""
    new_tables = {}
    for name, change in tables.items():
        if isinstance(change, dict):
            new_tables[name] = msgspec.structs.replace(getattr(charter, name), **change)
        else:
            new_tables[name] = change
    return msgspec.structs.replace(charter, **new_tables)


def make_amendment(
    rules: Rules, signers: Sequence[Identity], *, from_round: int = 1, reason: str = "as agreed", **tables: Any
) -> bytes:
    """Return the file of an amendment that follows `rules` and changes `tables` as `change_charter` does."""
    amendment = Amendment(
        run_id=rules.run_id,
        epoch=rules.epoch + 1,
        previous=rules.digest,
        from_round=from_round,
        charter=change_charter(rules.charter, **tables),
        reason=reason,
    )
    return signed_amendment(amendment, signers)


def signed_amendment(payload: Amendment, signers: Sequence[Identity]) -> bytes:
    """Return the file of an amendment with the signatures of `signers`."""
    document = SignedAmendment(amendment=payload)
    for signer in signers:
        signatures = with_signature(document.signatures, signer, AMENDMENT_DOMAIN, amendment_bytes(payload))
        document = SignedAmendment(amendment=payload, signatures=signatures)
    return encode(document)


def make_revocation(
    run_id: str, key: PeerId, signers: Sequence[Identity], *, peer: PeerId | None = None, passport: str = ""
) -> bytes:
    """Return the file of a revocation of the passports that `key` has signed: all, one peer's, or a single one."""
    payload = Revocation(run_id=run_id, key=key, peer=peer or PeerId(""), passport=passport, reason="lost its disk")
    document = SignedRevocation(revocation=payload)
    for signer in signers:
        signatures = with_signature(document.signatures, signer, REVOCATION_DOMAIN, revocation_bytes(payload))
        document = SignedRevocation(revocation=payload, signatures=signatures)
    return encode(document)
