"""The rules of a run at some point in time, which result from its founding charter, its amendments and its revocations.

An amendment replaces the charter and begins a new *epoch*, so the founding charter is epoch 0. A revocation withdraws a
key or passports. Both are the run's *governance documents*. They are applied one at a time, and each is verified under
the rules that the earlier ones have produced:

 1. A document must be in canonical form and belong to this run, whose id is the same in every epoch.
 2. An amendment must follow the newest epoch, by number and by digest, so there are no gaps and no duplicates.
 3. It may change only what `swarm.charter.amendment` allows.
 4. Enough of the current members must have signed it: `governance.amend_threshold`, or more than two thirds if that is
    0. Revoked members do not count.
 5. A revocation needs as many signatures, or only that of the current member whose passports it withdraws.
 6. A withdrawal of data needs the signature of the member whose data it is, and no other.

`holdings.py` decides which of the documents that a peer has are in force.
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
from swarm.charter.needs import carries_withdrawals, check_readable_amendment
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
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

MAX_DOCUMENT_BYTES = 4 * 1024 * 1024
"""This is enough for a whole charter and a signature from every possible member."""
_CACHED_DOCUMENTS = 256
_CACHED_DIGESTS = 8_192

SignedDocument = SignedAmendment | SignedRevocation


class RulesId(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the rules under which a join request, a roster or a commit record was made."""

    epoch: int = 0
    amendment: bytes = b""
    """The 32-byte digest of the epoch's amendment, which is empty for epoch 0."""
    revocations: bytes = b""
    """The 32-byte digest of the revocation list, which is empty while nothing is revoked."""


GENESIS_RULES = RulesId()


@dataclass(frozen=True)
class Rules:
    """The rules of a run at one point. Two are equal if they have the same id and took effect in the same round.

    An amendment *finishes* a run by setting the charter's `run.final_rounds`. Those rounds are counted from the round
    whose commit record contains the amendment, and the learning rate decays during them.
    """

    run_id: str
    charter: Charter = field(compare=False)
    """The charter in force. After an amendment, `run_id` is no longer its digest."""
    in_force: RulesId = GENESIS_RULES
    """The id of these rules, which names the amendment and the revocations that have been applied."""
    revoked: Revoked = field(default=NOTHING_REVOKED, compare=False)
    previous: "Rules | None" = field(default=None, repr=False, compare=False)
    """The rules that the newest amendment replaced."""
    since: int = 0
    """The last round whose record contained governance documents, or 0 if none has."""
    finish_from: int = 0
    """The round whose record began the run's final rounds, or 0 if none has."""

    @classmethod
    def genesis(cls, charter: Charter) -> "Rules":
        """Return the rules at the start of a run with this founding charter."""
        return cls(run_id(charter), charter)

    @property
    def epoch(self) -> int:
        """The number of amendments that have been applied."""
        return self.in_force.epoch

    @property
    def digest(self) -> str:
        """The digest by which the next amendment refers to this epoch."""
        if self.in_force.amendment:
            return self.in_force.amendment.hex()
        return self.run_id

    @property
    def member_keys(self) -> frozenset[PeerId]:
        """The keys of the members that have not been revoked. Only they can sign governance documents."""
        return frozenset(member.key for member in self.charter.members if not self.revoked.has_key(member.key))

    @property
    def threshold(self) -> int:
        """The number of members that must sign an amendment, or the revocation of someone else's key."""
        if self.charter.governance.amend_threshold:
            return self.charter.governance.amend_threshold
        return 2 * len(self.member_keys) // 3 + 1  # more than two thirds

    @property
    def last_round(self) -> int:
        """The round after which the run is over, or 0 unless a record has set it."""
        final_rounds = self.charter.run.final_rounds
        if not self.finish_from or not final_rounds:
            return 0
        return self.finish_from + final_rounds - 1

    @property
    def scoring_round(self) -> int:
        """The last round if it takes no updates and only scores the final model, and otherwise 0."""
        return self.last_round if self.charter.run.scoring_seconds else 0

    @property
    def lr_decay(self) -> RateDecay:
        """The charter's learning rate decay, brought forward if necessary to end by the last round with updates."""
        decay = self.charter.lr_decay
        if not self.last_round:
            return decay

        start_round = self.finish_from
        end_round = self.last_round - 1 if self.scoring_round else self.last_round
        if decay.from_round:  # The charter has a decay of its own, which a finish never delays.
            start_round = min(start_round, decay.from_round)
            end_round = min(end_round, decay.from_round + decay.rounds)
        return msgspec.structs.replace(decay, from_round=start_round, rounds=max(1, end_round - start_round))

    def admit(self, signed: SignedPassport, remote: PeerId, now_s: float) -> Admitted | Refused:
        """Check the passport that the peer `remote` has shown against these rules, at the Unix time `now_s`."""
        return admit(signed, remote, self.charter, self.run_id, now_s, self.revoked)

    def of_epoch(self, epoch: int) -> "Rules | None":
        """Return the rules of this epoch or an earlier one, or None for a later one."""
        if epoch == self.epoch:
            return self
        if epoch > self.epoch or self.previous is None:
            return None
        return self.previous.of_epoch(epoch)


# --- encoding and signatures ------------------------------------------------------------------------------------------


def encode(document: SignedDocument) -> bytes:
    """Return a document as one line of canonical JSON (RFC 8785), or raise `CharterError` if it has no such form."""
    content: dict[str, Any] = serialization.to_builtins(document)
    if isinstance(document, SignedAmendment):
        content["amendment"] = content_of_amendment(document.amendment)
    return canonical(content, "document") + b"\n"


@lru_cache(_CACHED_DOCUMENTS)
def decode(data: bytes) -> SignedDocument:
    """Decode a document from a file or a message, without verifying it.

    Raises:
        CharterError: The data is too long, is not a valid document, or is not exactly what `encode` would write.
    """
    if len(data) > MAX_DOCUMENT_BYTES:
        raise CharterError(f"the document is longer than {MAX_DOCUMENT_BYTES} bytes")
    try:
        document = msgspec.json.decode(data, type=SignedDocument)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        check_readable_amendment(data)  # If it is from a newer release, that is the more helpful error.
        raise CharterError(f"governance document: {error}") from None

    if len(document.signatures) > MAX_MEMBERS:
        raise CharterError(f"the document carries more than {MAX_MEMBERS} signatures")
    if encode(document) != data:
        raise CharterError("the document was changed after it was written: it is not in canonical form")
    return document


@lru_cache(_CACHED_DIGESTS)
def digest_of(data: bytes) -> str:
    """Return the digest of an encoded document without its signatures, in hex. Errors are those of `decode`."""
    match decode(data):
        case SignedAmendment() as signed:
            return amendment_digest(signed.amendment)
        case SignedRevocation() as signed:
            return revocation_digest(signed.revocation)


def amendment_signers(signed: SignedAmendment, among: Container[PeerId]) -> frozenset[PeerId]:
    """Return the keys in `among` that have validly signed an amendment."""
    well_formed = (entry for entry in signed.signatures if is_canonical_hex(entry.signature))
    return signers(well_formed, among, AMENDMENT_DOMAIN, amendment_bytes(signed.amendment))


def revocation_signers(signed: SignedRevocation, among: Container[PeerId]) -> frozenset[PeerId]:
    """Return the keys in `among` that have validly signed a revocation."""
    well_formed = (entry for entry in signed.signatures if is_canonical_hex(entry.signature))
    return signers(well_formed, among, REVOCATION_DOMAIN, revocation_bytes(signed.revocation))


# --- applying documents -----------------------------------------------------------------------------------------------


@lru_cache(_CACHED_DOCUMENTS)
def apply_document(rules: Rules, data: bytes) -> Rules:
    """Verify an encoded document, and return the rules once it is in force. Its `from_round` is not checked here.

    Raises:
        CharterError: A rule is broken. The message describes it in a sentence.
    """
    document = decode(data)
    payload = document.amendment if isinstance(document, SignedAmendment) else document.revocation
    if payload.run_id != rules.run_id:
        raise CharterError(f"a document of another run ({payload.run_id[:16]!r}...)")

    if isinstance(document, SignedAmendment):
        return _apply_amendment(rules, document)
    return _apply_revocation(rules, document)


def _apply_amendment(rules: Rules, signed: SignedAmendment) -> Rules:
    amendment = signed.amendment
    if amendment.epoch != rules.epoch + 1:
        problem = "those between are missing" if amendment.epoch > rules.epoch else "that epoch has its amendment"
        raise CharterError(
            f"an amendment of epoch {amendment.epoch}, and epoch {rules.epoch} is the newest here: {problem}"
        )
    if amendment.previous != rules.digest:
        raise CharterError(
            f"the amendment of epoch {amendment.epoch} follows another epoch {rules.epoch} "
            f"({amendment.previous[:16]!r}) than the one in force ({rules.digest[:16]!r})"
        )
    check_amendment(amendment, rules.charter)

    # The signers and the threshold come from the old rules, so an amendment cannot authorise itself.
    valid_signers = amendment_signers(signed, rules.member_keys)
    check_quorum("the amendment", len(valid_signers), rules.threshold, f"{len(rules.member_keys)} members in force")

    old_keys = {member.key for member in rules.charter.members}
    for member in amendment.charter.members:
        if member.key not in old_keys and rules.revoked.has_key(member.key):
            raise CharterError(f"the amendment takes in member {member.name} under a key that is revoked")

    digest = bytes.fromhex(amendment_digest(amendment))
    in_force = RulesId(amendment.epoch, digest, rules.in_force.revocations)
    return replace(rules, charter=amendment.charter, in_force=in_force, previous=rules)


def _apply_revocation(rules: Rules, signed: SignedRevocation) -> Rules:
    revocation = signed.revocation
    check_revocation(revocation)
    if revocation in rules.revoked.entries:
        raise CharterError("that revocation is in force already")
    if len(rules.revoked.entries) >= MAX_REVOCATIONS:
        raise CharterError(f"the list has {MAX_REVOCATIONS} revocations, and that is the most")

    valid_signers = revocation_signers(signed, rules.member_keys)
    if revocation.data is not None:
        _check_owner(rules, signed, revocation.data)
    elif revocation.key not in valid_signers:
        # A member may withdraw its own passports alone. Anyone else's need the threshold.
        what = "a revocation that its key did not sign as a member in force"
        check_quorum(what, len(valid_signers), rules.threshold, f"{len(rules.member_keys)} members in force")

    revoked = rules.revoked.plus(revocation)
    in_force = RulesId(rules.epoch, rules.in_force.amendment, revoked.digest)
    return replace(rules, revoked=revoked, in_force=in_force)


def _check_owner(rules: Rules, signed: SignedRevocation, withdrawal: Withdrawal) -> None:
    """Raise `CharterError` unless the run can carry a withdrawal of data, and the data's owner has signed it."""
    if not carries_withdrawals(rules.charter):
        raise CharterError("a withdrawal of data, which the older releases that this run admits cannot read")

    # A member that has left still counts. After a rollback, its departure and its withdrawal apply again in any order.
    key = signed.revocation.key
    is_owner = any(member.name == withdrawal.member and member.key == key for member in rules.charter.members)
    if not is_owner or not revocation_signers(signed, {key}):
        raise CharterError(f"a withdrawal of data that its owner {withdrawal.member} did not sign")


def apply_record_documents(rules: Rules, documents: Sequence[bytes], round_number: int) -> Rules:
    """Return the rules of a round whose commit record contains these documents, each of which must change something.

    Raises:
        CharterError: A document is not valid at its place in the sequence.
    """
    for data in documents:
        # `from_round` is not checked, because a rollback brings amendments in early. The voters have agreed on these
        # rules by naming them in their join requests.
        rules = apply_document(rules, data)

        # This is updated after each document, because after a rollback one record may cancel a finish and start
        # another.
        rules = replace(rules, since=round_number, finish_from=_first_final_round(rules, round_number))
    return rules


def _first_final_round(rules: Rules, round_number: int) -> int:
    """Return the value of `finish_from` for rules that have just changed in this round."""
    if not rules.charter.run.final_rounds:
        return 0  # No end is set, or it was called off.
    if rules.finish_from:
        return rules.finish_from  # The final rounds have begun earlier.
    return round_number
