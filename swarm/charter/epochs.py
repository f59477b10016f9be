"""The rules of a run: the genesis charter, the amendments that follow it, and the list of revocations. Pure.

Governance documents are judged one after the other, each under the rules that those before it left:

 1. a document is of this run (its id is the genesis charter's in every epoch) and in canonical form;
 2. an amendment follows the newest epoch by number and by digest: no gap, no second one of the same epoch;
 3. it changes only what an amendment may change (`swarm.charter.amendment`);
 4. k of the n members in force signed it (`governance.amend_threshold`, more than two thirds if that is 0); revoked
    members do not count;
 5. a revocation is signed by k of n, or by the key whose passports it withdraws, if a member in force has that key.

`holdings.py` decides which of a peer's documents are in force.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

import msgspec

from swarm.charter.admission import Admitted, Refused, admit
from swarm.charter.amendment import (
    AMENDMENT_DOMAIN,
    SignedAmendment,
    amendment_bytes,
    amendment_digest,
    check_amendment,
    content_of_amendment,
)
from swarm.charter.cosigning import check_quorum, is_canonical_hex, signers
from swarm.charter.documents import canonical
from swarm.charter.manifest import Charter, RateDecay
from swarm.charter.needs import check_readable_amendment
from swarm.charter.passport import SignedPassport
from swarm.charter.revocation import (
    MAX_REVOCATIONS,
    NOTHING_REVOKED,
    REVOCATION_DOMAIN,
    Revoked,
    SignedRevocation,
    check_revocation,
    revocation_bytes,
    revocation_digest,
)
from swarm.charter.rules import MAX_MEMBERS
from swarm.charter.signing import run_id
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

MAX_DOCUMENT_BYTES = 4 * 1024 * 1024
"""Room for a whole charter and a signature of every possible member."""
_REMEMBERED = 256
_DIGESTS = 8_192

SignedDocument = SignedAmendment | SignedRevocation


class RulesId(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the rules under which a join, a roster or a commit record was made."""

    epoch: int = 0
    amendment: bytes = b""
    """Digest of the epoch's amendment, 32 bytes; empty for epoch 0."""
    revocations: bytes = b""
    """Digest of the revocation list, 32 bytes; empty while nothing is revoked."""


GENESIS_RULES = RulesId()


@dataclass(frozen=True)
class Rules:
    """The rules of a run at one point. Two are equal if they say the same and came into force in the same round."""

    run_id: str
    charter: Charter = field(compare=False)
    """The charter in force. After an amendment `run_id` is not its digest."""
    in_force: RulesId = GENESIS_RULES
    revoked: Revoked = field(default=NOTHING_REVOKED, compare=False)
    before: "Rules | None" = field(default=None, repr=False, compare=False)
    """The rules that the newest amendment replaced."""
    since: int = 0
    """The last round whose record brought governance documents; 0 if none has."""
    finish_from: int = 0
    """The round whose record began the run's final rounds; 0 if none has."""

    @classmethod
    def genesis(cls, charter: Charter) -> "Rules":
        return cls(run_id(charter), charter)

    @property
    def epoch(self) -> int:
        return self.in_force.epoch

    @property
    def digest(self) -> str:
        """The digest by which the next amendment names this epoch."""
        return self.in_force.amendment.hex() or self.run_id

    @property
    def voters(self) -> frozenset[PeerId]:
        """Keys of the members in force."""
        return frozenset(member.key for member in self.charter.members if not self.revoked.has_key(member.key))

    @property
    def threshold(self) -> int:
        """Members that must sign an amendment, or the revocation of a key that is not their own."""
        return self.charter.governance.amend_threshold or 2 * len(self.voters) // 3 + 1

    @property
    def last_round(self) -> int:
        """The round after which the run is over; 0 unless a record has set it."""
        final_rounds = self.charter.run.final_rounds
        return self.finish_from + final_rounds - 1 if self.finish_from and final_rounds else 0

    @property
    def scoring_round(self) -> int:
        """The last round if it takes no updates, so that its joins can score the final model; else 0."""
        return self.last_round if self.charter.run.scoring_seconds else 0

    @property
    def lr_decay(self) -> RateDecay:
        """The charter's decay, which reaches its end in the last round of updates at the latest."""
        decay = self.charter.lr_decay
        if not self.last_round:
            return decay
        first = min(decay.from_round or self.finish_from, self.finish_from)
        last = self.last_round - bool(self.scoring_round)
        last = min(last, decay.from_round + decay.rounds) if decay.from_round else last
        return msgspec.structs.replace(decay, from_round=first, rounds=max(1, last - first))

    def admit(self, signed: SignedPassport, remote: PeerId, now_s: float) -> Admitted | Refused:
        """Judges the passport that `remote` showed; `now_s` is in Unix seconds."""
        return admit(signed, remote, self.charter, self.run_id, now_s, self.revoked)

    def of_epoch(self, epoch: int) -> "Rules | None":
        """The rules of an earlier epoch or of this one; None for a later one."""
        if epoch >= self.epoch:
            return self if epoch == self.epoch else None
        return None if self.before is None else self.before.of_epoch(epoch)


# --- documents --------------------------------------------------------------------------------------------------------


def encode(document: SignedDocument) -> bytes:
    """One line of canonical JSON (RFC 8785). Raises CharterError for a number that JSON cannot hold exactly."""
    content: dict[str, Any] = serialization.to_builtins(document)
    if isinstance(document, SignedAmendment):
        content["amendment"] = content_of_amendment(document.amendment)
    return canonical(content, "document") + b"\n"


@lru_cache(_REMEMBERED)
def decode(data: bytes) -> SignedDocument:
    """The envelope in a file or a message. Nothing is verified yet. It must be exactly the bytes that `encode` writes.

    Raises:
        CharterError: too long, not JSON, a key that is missing, unknown or of the wrong type, or another spelling.
    """
    if len(data) > MAX_DOCUMENT_BYTES:
        raise CharterError(f"the document is longer than {MAX_DOCUMENT_BYTES} bytes")
    try:
        document = msgspec.json.decode(data, type=SignedDocument)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        check_readable_amendment(data)
        raise CharterError(f"governance document: {error}") from None
    if len(document.signatures) > MAX_MEMBERS:
        raise CharterError(f"the document carries more than {MAX_MEMBERS} signatures")
    if encode(document) != data:
        raise CharterError("the document was changed after it was written: it is not in canonical form")
    return document


@lru_cache(_DIGESTS)
def digest_of(data: bytes) -> str:
    """Hex digest of a document's payload, without its signatures. Raises CharterError."""
    match decode(data):
        case SignedAmendment() as signed:
            return amendment_digest(signed.amendment)
        case SignedRevocation() as signed:
            return revocation_digest(signed.revocation)


def amendment_signers(signed: SignedAmendment, among: Container[PeerId]) -> frozenset[PeerId]:
    """The keys in `among` with a valid signature."""
    plain = (entry for entry in signed.signatures if is_canonical_hex(entry.signature))
    return signers(plain, among, AMENDMENT_DOMAIN, amendment_bytes(signed.amendment))


def revocation_signers(signed: SignedRevocation, among: Container[PeerId]) -> frozenset[PeerId]:
    """The keys in `among` with a valid signature."""
    plain = (entry for entry in signed.signatures if is_canonical_hex(entry.signature))
    return signers(plain, among, REVOCATION_DOMAIN, revocation_bytes(signed.revocation))


# --- judging ----------------------------------------------------------------------------------------------------------


@lru_cache(_REMEMBERED)
def apply_document(rules: Rules, data: bytes) -> Rules:
    """The rules after a document comes into force; its `from_round` is not checked here.

    Raises:
        CharterError: one sentence with the rule that is broken.
    """
    match decode(data):
        case SignedAmendment(amendment=its) | SignedRevocation(revocation=its) if its.run_id != rules.run_id:
            raise CharterError(f"a document of another run ({its.run_id[:16]!r}...)")
        case SignedAmendment() as signed:
            return _amended(rules, signed)
        case SignedRevocation() as signed:
            return _revoked(rules, signed)


def _amended(rules: Rules, signed: SignedAmendment) -> Rules:
    amendment = signed.amendment
    if amendment.epoch != rules.epoch + 1:
        raise CharterError(
            f"an amendment of epoch {amendment.epoch}, and epoch {rules.epoch} is the newest here: "
            + ("those between are missing" if amendment.epoch > rules.epoch else "that epoch has its amendment")
        )
    if amendment.previous != rules.digest:
        raise CharterError(
            f"the amendment of epoch {amendment.epoch} follows another epoch {rules.epoch} "
            f"({amendment.previous[:16]!r}) than the one in force ({rules.digest[:16]!r})"
        )
    check_amendment(amendment, rules.charter)
    found = amendment_signers(signed, rules.voters)
    check_quorum("the amendment", len(found), rules.threshold, f"{len(rules.voters)} members in force")
    known = {member.key for member in rules.charter.members}
    for member in amendment.charter.members:
        if member.key not in known and rules.revoked.has_key(member.key):
            raise CharterError(f"the amendment takes in member {member.name} under a key that is revoked")
    digest = bytes.fromhex(amendment_digest(amendment))
    in_force = RulesId(amendment.epoch, digest, rules.in_force.revocations)
    return replace(rules, charter=amendment.charter, in_force=in_force, before=rules)


def _revoked(rules: Rules, signed: SignedRevocation) -> Rules:
    revocation = signed.revocation
    check_revocation(revocation)
    if revocation in rules.revoked.entries:
        raise CharterError("that revocation is in force already")
    if len(rules.revoked.entries) >= MAX_REVOCATIONS:
        raise CharterError(f"the list has {MAX_REVOCATIONS} revocations, and that is the most")
    found = revocation_signers(signed, rules.voters)
    if revocation.key not in found:
        what = "a revocation that its key did not sign as a member in force"
        check_quorum(what, len(found), rules.threshold, f"{len(rules.voters)} members in force")
    revoked = rules.revoked.plus(revocation)
    in_force = RulesId(rules.epoch, rules.in_force.amendment, revoked.digest)
    return replace(rules, revoked=revoked, in_force=in_force)


def apply_record_documents(rules: Rules, documents: Sequence[bytes], round_number: int) -> Rules:
    """The rules of a round whose record brings these documents. Each document must change something.

    Raises:
        CharterError: a document is not valid at its place.
    """
    for data in documents:
        # `from_round` is not checked, since a rollback brings amendments early. The voters' joins name the rules.
        rules = apply_document(rules, data)
        # After a rollback, one record may call a finish off and bring a new one.
        finish_from = (rules.finish_from or round_number) if rules.charter.run.final_rounds else 0
        rules = replace(rules, since=round_number, finish_from=finish_from)
    return rules
