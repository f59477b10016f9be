"""The rules of a run at some point in time, which result from its founding charter, its amendments and its revocations.

An amendment replaces the charter and begins a new *epoch*, so the founding charter is epoch 0. A revocation withdraws a
key or passports, and a key change replaces one member's key. These are the run's *governance documents*. They are
applied one at a time, and each is verified under the rules that the earlier ones have produced:

 1. A document must be in canonical form and belong to this run, whose id is the same in every epoch.
 2. An amendment must follow the newest epoch, by number and by digest, so there are no gaps and no duplicates.
 3. It may change only what `swarm.charter.amendment` allows.
 4. Enough of the current members must have signed it: `governance.amend_threshold`, or more than two thirds if that is
    0. Revoked members do not count.
 5. A revocation needs as many signatures, or only that of the current member whose passports it withdraws. A member
    with a recovery key cannot sign a final one alone, and no member more than `MAX_OWN_REVOCATIONS` where
    members may be faulty.
 6. A withdrawal of data needs the signature of the member whose data it is, and no other.
 7. A key change needs only its member's own keys (`key_change.py`), and no amendment can make one in their place.

`log.py` keeps the documents in their order.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any

import msgspec

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused, admit, member_named
from swarm.charter.amendment import (
    AMENDMENT_DOMAIN,
    SignedAmendment,
    amendment_bytes,
    amendment_digest,
    check_amendment,
    content_of_amendment,
)
from swarm.charter.checks import fold_name
from swarm.charter.cosigning import check_quorum, is_canonical_hex, signers
from swarm.charter.documents import canonical
from swarm.charter.former_keys import keys_for_epoch, keys_for_revocation, reserved_keys
from swarm.charter.key_advice import excluded_peer_advice, replaced_key_advice
from swarm.charter.key_change import KeyChange, KeyHistory, SignedKeyChange, has_signed_recovery_key, key_change_digest
from swarm.charter.manifest import Charter, Member, RateDecay
from swarm.charter.needs import carries_withdrawals, check_readable_amendment, replaces_keys
from swarm.charter.passport import Role, SignedPassport
from swarm.charter.revocation import (
    MAX_REVOCATIONS,
    NO_RETRACTIONS,
    REVOCATION_DOMAIN,
    Retractions,
    Revocation,
    SignedRevocation,
    check_revocation,
    revocation_bytes,
    revocation_digest,
)
from swarm.charter.rules import MAX_MEMBERS
from swarm.charter.signing import run_id
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import CharterError, PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

MAX_DOCUMENT_BYTES = 4 * 1024 * 1024
"""This is enough for a whole charter and a signature from every possible member."""
MAX_OWN_REVOCATIONS = 128
"""How many revocations and withdrawals a member can make alone, in a run that tolerates faults."""
_CACHED_DOCUMENTS = 256
_CACHED_DIGESTS = 8_192

SignedDocument = SignedAmendment | SignedRevocation | SignedKeyChange


class QuotaError(CharterError):
    """A member has signed a revocation alone, although it has used up `MAX_OWN_REVOCATIONS`."""


class RulesId(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the rules under which a join request, a roster or a commit record was made."""

    epoch: int = 0
    amendment: bytes = b""
    """The 32-byte digest of the epoch's amendment, which is empty for epoch 0."""
    revocations: bytes = b""
    """The 32-byte digest of the revocations and key changes, which is empty while there are none."""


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
    revoked: Retractions = field(default=NO_RETRACTIONS, compare=False)
    previous: Rules | None = field(default=None, repr=False, compare=False)
    """The rules that the newest amendment replaced."""
    since: int = 0
    """The last round whose record contained governance documents, or 0 if none has."""
    finish_from: int = 0
    """The round whose record began the run's final rounds, or 0 if none has."""

    @classmethod
    def genesis(cls, charter: Charter) -> Rules:
        """Return the rules at the start of a run with this founding charter."""
        return cls(run_id(charter), charter)

    @property
    def epoch(self) -> int:
        """The number of amendments that have been applied."""
        return self.in_force.epoch

    @property
    def has_log(self) -> bool:
        """Whether the run has adopted the ordered log, as every run has that was founded with 0.12 or later."""
        return self.charter.governance.ordered_log

    @property
    def digest(self) -> str:
        """The digest by which the next amendment refers to this epoch."""
        if self.in_force.amendment:
            return self.in_force.amendment.hex()
        return self.run_id

    @cached_property
    def active_members(self) -> tuple[Member, ...]:
        """The charter's members that have neither left nor been expelled."""
        return tuple(member for member in self.charter.members if not self.revoked.has_member(member))

    @cached_property
    def member_keys(self) -> frozenset[PeerId]:
        """The current keys of the active members. Only they can sign amendments and revocations."""
        return frozenset(map(self.key_of, self.active_members))

    @cached_property
    def founder_histories(self) -> tuple[KeyHistory, ...]:
        """The keys of each founder that is or was a member. Other founders cannot replace their key."""
        histories = map(self.history_from, self.charter.founders.keys)
        return tuple(history for history in histories if history is not None)

    @cached_property
    def founder_keys(self) -> tuple[PeerId, ...]:
        """The founders' current keys, which sign restarts."""
        current = {history.member.key: history.key for history in self.founder_histories}
        return tuple(current.get(key, key) for key in self.charter.founders.keys)

    def key_of(self, member: Member) -> PeerId:
        """Return a member's current key."""
        return self.revoked.history_of(member).key

    def member_of(self, key: PeerId) -> Member | None:
        """Return the member whose current key this is, even if it has left."""
        return next((member for member in self.charter.members if self.key_of(member) == key), None)

    def history_with(self, key: PeerId) -> KeyHistory | None:
        """Return the keys of the member that has this key as its current key, its recovery key, or a former one."""
        histories = [self.revoked.history_of(member) for member in self.charter.members]
        # The order matters, because a member could list another's key among its own former ones.
        matches = [history for history in histories if key == history.key]
        matches += [history for history in histories if key == history.recovery_key]
        matches += [history for history in histories if key in reserved_keys(self.charter, history)]
        return matches[0] if matches else None

    def history_from(self, first_key: PeerId) -> KeyHistory | None:
        """Return the keys of the member that this charter or an earlier one lists under this key."""
        rules: Rules | None = self
        while rules is not None:
            for member in rules.charter.members:
                if member.key == first_key:
                    return self.revoked.history_of(member)
            rules = rules.previous
        return None

    def why_key_is_unusable(self, key: PeerId) -> str:
        """Explain why a member's recovery key or former key cannot sign for it. For any other key, return ""."""
        history = self.history_with(key)
        if history is None or key == history.key:
            return ""
        if key == history.recovery_key:
            name = history.member.name
            return f"this is the recovery key of {name}, which signs only `tapestry run rekey`: give the member's key"
        return replaced_key_advice(history)

    def is_own_matter(self, revocation: Revocation) -> bool:
        """Return whether a revocation is one that the member with its `key` may sign alone.

        A thief must not be able to sign a final one for a member that could recover its key.
        """
        if not revocation.is_final:
            return True
        member = self.member_of(revocation.key)
        return member is None or not self.revoked.history_of(member).recovery_key

    def may_revoke_alone(self, key: PeerId, count: int = 1) -> bool:
        """Return whether a member's key has room in its quota for this many more revocations."""
        if not self.charter.quorum.faults:
            return True
        history = self.history_with(key)
        keys = {key} if history is None else reserved_keys(self.charter, history)
        revocations = sum(revocation.key in keys for revocation in self.revoked.entries)
        return revocations + count <= MAX_OWN_REVOCATIONS

    def has_overtaken(self, change: KeyChange) -> bool:
        """Return whether these rules have another key change in the place of this one, or have passed over it."""
        history = self.history_from(change.first_key)
        return history is not None and change.position <= history.position and not history.includes(change)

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

    def rests_at(self, tokens: int) -> bool:
        """Return whether the run rests once every fragment holds this many tokens. A run with an end never rests."""
        is_plan_done = 0 < self.charter.lr_decay.tokens <= tokens
        return self.charter.run.rests_after_plan and is_plan_done and not self.last_round

    def admit(self, signed: SignedPassport, remote: PeerId, now_s: float) -> Admitted | Refused:
        """Check the passport that the peer `remote` has shown against these rules, at the Unix time `now_s`."""
        return admit(signed, remote, self.charter, self.run_id, now_s, self.revoked)

    def issue_passport(
        self, key: Identity, peer: PeerId, jurisdiction: str, expires_s: float, now_s: float, role: Role = "peer"
    ) -> SignedPassport:
        """Return a passport that a member's current key has signed. Raises as `swarm.charter.passport.issue`."""
        member = self.member_of(key.peer_id)
        if member is None:
            no_member = f"{key.peer_id} is not the key of a member of run {self.charter.run.name}"
            raise PassportError(self.why_key_is_unusable(key.peer_id) or no_member)
        return passports.issue(
            key, self.charter, peer, jurisdiction, expires_s, now_s, role, run=self.run_id, member=member.name
        )

    def revocation_reason(self, signed: SignedPassport) -> str:
        """Return the reason of a revocation that covers this passport, or "" if none does."""
        return self.revoked.reason_for(signed, self._history_behind(signed))

    def why_key_change_excludes(self, signed: SignedPassport) -> str:
        """Explain that a key change has ended this passport, and what to do. If none has, return ""."""
        history = self._history_behind(signed)
        peer = signed.payload.peer_id
        if history is None or history.admits(signed.signer, peer):
            return ""
        return excluded_peer_advice(history, peer)

    def _history_behind(self, signed: SignedPassport) -> KeyHistory | None:
        """Return the keys of a passport's member, if one of them has signed it."""
        member = member_named(self.charter, signed.payload.member)
        if member is None:
            return None
        history = self.revoked.history_of(member)
        return history if signed.signer in history.keys else None

    def of_epoch(self, epoch: int) -> Rules | None:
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
        case SignedKeyChange() as signed:
            return key_change_digest(signed.change)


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
    match decode(data):
        case SignedAmendment() as signed:
            _check_run(rules, signed.amendment.run_id)
            return _apply_amendment(rules, signed)
        case SignedRevocation() as signed:
            _check_run(rules, signed.revocation.run_id)
            return _apply_revocation(rules, signed)
        case SignedKeyChange() as signed:
            _check_run(rules, signed.change.run_id)
            return _apply_key_change(rules, signed)


def _check_run(rules: Rules, documents_run_id: str) -> None:
    if documents_run_id != rules.run_id:
        raise CharterError(f"a document of another run ({documents_run_id[:16]!r}...)")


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
    member_by_key = _members_by_key(rules, lambda history: keys_for_epoch(rules.charter, history, amendment.epoch))
    valid_signers = {member_by_key[key] for key in amendment_signers(signed, member_by_key)}
    check_quorum("the amendment", len(valid_signers), rules.threshold, f"{len(rules.member_keys)} members in force")
    check_members_keep_keys(rules, amendment.charter)

    old_keys = {member.key for member in rules.charter.members}
    for member in amendment.charter.members:
        if member.key not in old_keys and rules.revoked.has_key(member.key):
            raise CharterError(f"the amendment takes in member {member.name} under a key that is revoked")

    digest = bytes.fromhex(amendment_digest(amendment))
    in_force = RulesId(amendment.epoch, digest, rules.in_force.revocations)
    return replace(rules, charter=amendment.charter, in_force=in_force, previous=rules)


def _members_by_key(rules: Rules, keys_that_count: Callable[[KeyHistory], frozenset[PeerId]]) -> dict[PeerId, Member]:
    """Return the active members by those of their keys whose signatures count for a document."""
    member_by_key: dict[PeerId, Member] = {}
    for member in rules.active_members:
        for key in keys_that_count(rules.revoked.history_of(member)):
            member_by_key[key] = member
    # The current keys come last, because a member could list another's key among its own former ones.
    return member_by_key | {rules.key_of(member): member for member in rules.active_members}


def check_members_keep_keys(rules: Rules, amended: Charter) -> None:
    """Raise `CharterError` if the next epoch's charter would give somebody control over another member's keys."""
    by_key = {member.key: member for member in rules.charter.members}
    by_name = {fold_name(member.name): member for member in rules.active_members}
    for member in amended.members:
        same_key = by_key.get(member.key)
        if member == same_key:
            continue
        for previous in (same_key, by_name.get(fold_name(member.name))):
            if previous is not None and previous.recovery_key:
                raise CharterError(
                    f"the amendment changes the keys or the name of {previous.name}, which has a recovery key: only "
                    "that member can replace its keys, with `tapestry run rekey`"
                )

        keys = keys_for_epoch(rules.charter, rules.revoked.history_of(member), rules.epoch + 1)
        if member.recovery_key and not has_signed_recovery_key(keys, member.recovery_key, member.recovery_signature):
            raise CharterError(f"the amendment gives {member.name} a recovery key that {member.name} has not signed")


def _apply_key_change(rules: Rules, signed: SignedKeyChange) -> Rules:
    change = signed.change
    if not replaces_keys(rules.charter):
        raise CharterError("a key change, which the older releases that this run admits cannot read")
    history = rules.history_from(change.first_key)
    if history is None:
        raise CharterError("a key change of somebody who is no member")
    history.after(signed)

    if rules.revoked.has_key(history.key) and not change.is_recovery:
        raise CharterError(f"{change.member} has left the run, so only its recovery key can replace its key")
    new_keys = {change.key, change.recovery_key} - {"", history.key, history.recovery_key}
    if rules.revoked.has_key(change.key) or not new_keys.isdisjoint(_keys_of_others(rules, change.first_key)):
        raise CharterError(f"a new key of {change.member} is revoked, or has another use in this run: make a new one")

    revoked = rules.revoked.with_key_change(signed)
    in_force = RulesId(rules.epoch, rules.in_force.amendment, revoked.digest)
    return replace(rules, revoked=revoked, in_force=in_force)


def _keys_of_others(rules: Rules, first_key: PeerId) -> set[PeerId]:
    """Return the keys that the run uses for anybody but the member with this first key."""
    charter = rules.charter
    keys = {*charter.genesis.peers, *charter.genesis.witnesses, *charter.founders.keys, *rules.founder_keys}
    if charter.founders.opening_key:
        keys.add(charter.founders.opening_key)
    for member in charter.members:
        if member.key != first_key:
            history = rules.revoked.history_of(member)
            keys |= {*reserved_keys(charter, history), history.recovery_key}
    return keys


def _apply_revocation(rules: Rules, signed: SignedRevocation) -> Rules:
    revocation = signed.revocation
    check_revocation(revocation)
    if revocation in rules.revoked.entries:
        raise CharterError("that revocation is in force already")
    if len(rules.revoked.entries) >= MAX_REVOCATIONS:
        raise CharterError(f"the list has {MAX_REVOCATIONS} revocations, and that is the most")

    if revocation.ends_with_key and not replaces_keys(rules.charter):
        raise CharterError("a ban that ends with its key, which the older releases that this run admits cannot read")
    if revocation.epoch > rules.epoch:
        raise CharterError(f"a revocation of epoch {revocation.epoch}, and epoch {rules.epoch} is the newest here")
    if revocation.epoch and not replaces_keys(rules.charter):
        raise CharterError("a revocation with an epoch, which the older releases that this run admits cannot read")

    if revocation.data is not None:
        _check_owner(rules, signed, revocation.data)
    else:
        _check_revokers(rules, signed)

    revoked = rules.revoked.plus(revocation)
    in_force = RulesId(rules.epoch, rules.in_force.amendment, revoked.digest)
    return replace(rules, revoked=revoked, in_force=in_force)


def _check_revokers(rules: Rules, signed: SignedRevocation) -> None:
    """Raise `CharterError` unless a revocation of passports is its signer's own matter, or has the threshold."""
    revocation = signed.revocation
    digest = revocation_digest(revocation)
    member_by_key = _members_by_key(rules, lambda history: keys_for_revocation(rules.charter, history, digest))
    signing_keys = revocation_signers(signed, member_by_key)
    valid_signers = {member_by_key[key] for key in signing_keys}
    if revocation.key in signing_keys & rules.member_keys and rules.is_own_matter(revocation):
        # A member can always leave. It can return only by its recovery key, which works a limited number of times.
        is_departure = not (revocation.peer or revocation.passport)
        if not is_departure and len(valid_signers) < rules.threshold:
            _check_quota(rules, revocation.key)
        return

    what = "a revocation that its key did not sign as a member in force"
    check_quorum(what, len(valid_signers), rules.threshold, f"{len(rules.member_keys)} members in force")


def _check_quota(rules: Rules, key: PeerId) -> None:
    """Raise `QuotaError` if a member may sign no more revocations alone, so that it cannot fill the log."""
    if rules.has_log and not rules.may_revoke_alone(key):
        raise QuotaError(describe_quota(key))


def describe_quota(key: PeerId) -> str:
    """Tell a member whose key has used up its quota what to do."""
    return (
        f"{key} has made {MAX_OWN_REVOCATIONS} revocations: "
        "in a run that tolerates faults, further ones need as many signatures as an amendment"
    )


def _check_owner(rules: Rules, signed: SignedRevocation, withdrawal: Withdrawal) -> None:
    """Raise `CharterError` unless the run can carry a withdrawal of data, and the data's owner has signed it."""
    if not carries_withdrawals(rules.charter):
        raise CharterError("a withdrawal of data, which the older releases that this run admits cannot read")

    # A member that has left can still withdraw its data.
    key = signed.revocation.key
    digest = revocation_digest(signed.revocation)
    owner = member_named(rules.charter, withdrawal.member)
    is_owner = owner is not None and key in keys_for_revocation(rules.charter, rules.revoked.history_of(owner), digest)
    if not is_owner or not revocation_signers(signed, {key}):
        raise CharterError(f"a withdrawal of data that its owner {withdrawal.member} did not sign")
    if len(revocation_signers(signed, rules.member_keys)) < rules.threshold:
        _check_quota(rules, key)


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
