"""Guesses the order of governance documents as releases before 0.12 do, for runs that have not adopted the ordered log.

Peers of those releases put a document in force as soon as they have it, and derive the same rules from the same set.
To share a round with them, a peer must therefore accept the same requests (`UnorderedRequests`) and choose the same
ones for a record (`choose`). Recorded documents are never guessed, in any run.

A revocation applies immediately, but a departure waits for the epoch that it names, because the amendments up to that
may need its signer.

Two amendments may claim the same epoch. If a commit record contains one, that one wins. Until then the lower digest
wins, so that peers which received different ones first still come to agree. The same holds for two key changes that
claim the same position in a member's history.

A key change applies immediately, but after the other documents that the old key may have signed. A change that the
recovery key has signed instead comes before the amendments after its `epoch`, and before the revocations that it does
not list. A stolen key therefore cannot sign those, even where no record shows which came first.
"""

from collections import Counter
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from functools import reduce
from itertools import islice
from typing import Self

from swarm.charter.amendment import Amendment, SignedAmendment
from swarm.charter.epochs import (
    MAX_OWN_REVOCATIONS,
    Rules,
    SignedDocument,
    apply_document,
    decode,
    describe_quota,
    digest_of,
    revocation_signers,
)
from swarm.charter.key_change import KeyChange, SignedKeyChange
from swarm.charter.log import (
    MAX_REFUSED_AT_ONCE,
    Accepted,
    AlreadyKnown,
    Equivocation,
    Log,
    Refusal,
    Rejected,
    Requests,
    Verdict,
    apply_in_order,
    judge_amendment,
)
from swarm.charter.revocation import SignedRevocation
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_RIVAL_KEY_CHANGES = 4
"""How many different changes one key may sign for the same position. Beyond that, only a recorded one applies."""
_KEY_CHANGE_RANK = 2
_GUESSED_AT_ONCE = 256
"""A message is read in parts of this many documents, because guessing an order is slow."""


def requests_after(log: Log) -> Requests:
    """Return an empty list of requests that follows a log, of the kind that its rules ask for."""
    return Requests.after(log) if log.rules.has_log else UnorderedRequests.after(log)


class UnorderedRequests(Requests):
    """The requests that an older peer would hold, including those that lose to earlier ones."""

    def plus_received(self, documents: Sequence[bytes]) -> tuple[Self, list[Refusal]]:
        """Take the documents in a message, which an older node sends in any order."""
        requests = self
        refusals: list[Refusal] = []
        for start in range(0, len(documents), _GUESSED_AT_ONCE):
            requests, refused = plus_unordered(requests, documents[start : start + _GUESSED_AT_ONCE])
            refusals += refused
            if len(refusals) >= MAX_REFUSED_AT_ONCE:
                break
        return requests, refusals

    def plus_waiting(self, documents: Sequence[bytes]) -> Self:
        """Keep every request that a later document could still make valid."""
        outvoted = _find_outvoted(self.log.rules, documents)
        return reduce(type(self).plus, (data for data in documents if data not in outvoted), self)

    def judge(self, data: bytes) -> Verdict:
        """Revise the verdict that the order of arrival leads to, because an older peer has its own limits."""
        verdict = super().judge(data)
        is_unacceptable = isinstance(verdict, Rejected) and verdict.code in ("malformed", "too_many")
        if is_unacceptable or isinstance(verdict, AlreadyKnown):
            return verdict
        if digest_of(data) in self.digests:
            is_signed_again = isinstance(verdict, Accepted) and data not in self.documents
            return verdict if is_signed_again else AlreadyKnown()

        older_verdict = _judge(self.log.rules, self.documents, data)
        is_over_limit = isinstance(older_verdict, Rejected) and older_verdict.code == "too_many"
        return older_verdict if is_over_limit or isinstance(older_verdict, Accepted) else verdict


def plus_unordered[RequestsT: Requests](
    requests: RequestsT, documents: Sequence[bytes]
) -> tuple[RequestsT, list[Refusal]]:
    """Like `Requests.plus_valid`, for documents whose order is unknown."""
    # One document may become valid only through another, so refused ones are tried again while any is accepted.
    guessed = guess_order(requests.newest, documents)
    while True:
        extended, refusals = requests.plus_valid(guessed)
        if extended is requests or not refusals:
            return extended, refusals
        requests = extended
        accepted = set(requests.documents)
        guessed = [data for data in guessed if data not in accepted]


def guess_order(rules: Rules, documents: Sequence[bytes]) -> list[bytes]:
    """Order documents that have come from files or from an older node, so that as many as possible are valid.

    They stay as they are if that is as good. The result is only a basis for getting the records, which have the truth.
    """
    _, as_given = apply_in_order(rules, documents)
    if len(as_given) == len(documents):
        return list(documents)

    # Key changes and removals take signers away, so each of them comes only when nothing else is valid any more.
    ranks: dict[bytes, tuple[int, int]] = {}
    for data in documents:
        with suppress(CharterError):
            ranks[data] = _rank(decode(data))
    remaining = sorted(ranks, key=ranks.__getitem__)
    guessed: list[bytes] = []
    while True:
        rules, applied = apply_in_order(rules, [data for data in remaining if ranks[data][0] < _KEY_CHANGE_RANK])
        if not applied:
            applied = tuple(islice((data for data in remaining if _is_valid(rules, data)), 1))
            rules, _ = apply_in_order(rules, applied)
        if not applied:
            break
        guessed += applied
        remaining = [data for data in remaining if data not in applied]

    best = guessed if len(guessed) > len(as_given) else as_given
    return list(dict.fromkeys((*best, *documents)))


def _rank(document: SignedDocument) -> tuple[int, int]:
    """Return a sort key that puts amendments after bans, and key changes and the removal of members last."""
    if isinstance(document, SignedAmendment):
        return 1, document.amendment.epoch
    if isinstance(document, SignedKeyChange):
        return _KEY_CHANGE_RANK, document.change.generation
    revocation = document.revocation
    removes_key = not (revocation.peer or revocation.passport or revocation.data)
    return (_KEY_CHANGE_RANK + 1, 0) if removes_key else (0, 0)


def choose(rules: Rules, due: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the requests that an older peer would apply after these rules, in its order."""
    _, applied = _apply_guessed(rules, due)
    return applied


def _apply_guessed(rules: Rules, held: Iterable[bytes]) -> tuple[Rules, tuple[bytes, ...]]:
    """Return the rules that an older peer derives from its documents, and the ones that it applies."""
    # Sorting by digest makes the result independent of the order of arrival, and lets the lower digest win an epoch.
    revocations: list[bytes] = []
    key_changes: dict[bytes, KeyChange] = {}
    amendments_by_epoch: dict[int, list[bytes]] = {}
    for data in sorted(held, key=digest_of):
        document = decode(data)
        if isinstance(document, SignedRevocation):
            revocations.append(data)
        elif isinstance(document, SignedKeyChange):
            key_changes[data] = document.change
        else:
            amendments_by_epoch.setdefault(document.amendment.epoch, []).append(data)

    over_quota = _keys_over_quota(rules, [*revocations, *key_changes])
    revocations = [data for data in revocations if not _needs_more_signatures(rules, decode(data), over_quota)]
    key_changes = _in_order_of_position(key_changes)

    # Each amendment and each key change may make further revocations valid, so those are tried again after every step.
    applied: list[bytes] = []
    while True:
        disowned = _find_disowned(rules, revocations, key_changes.values())
        rules, applied_revocations = apply_in_order(rules, [data for data in revocations if data not in disowned])
        applied += applied_revocations

        # A disowned revocation gets its turn only if the recovery that disowns it never applies.
        amendments = amendments_by_epoch.get(rules.epoch + 1, ())
        recoveries = _changes_of_recovering_members(rules, key_changes)
        candidates = (*recoveries, *amendments, *key_changes, *sorted(disowned, key=digest_of))
        step = next((data for data in candidates if _is_valid(rules, data)), None)
        if step is None:
            return rules, tuple(applied)
        if step in key_changes:
            key_changes = _without_changes_after_rivals(key_changes, key_changes[step])
        rules = apply_document(rules, step)
        applied.append(step)


def _in_order_of_position(key_changes: dict[bytes, KeyChange]) -> dict[bytes, KeyChange]:
    """Sort key changes by position, and leave out those with too many rivals. Rivals keep their order.

    A faulty member could otherwise change the rules without end, by sending rivals with ever lower digests.
    """
    rivals = Counter(map(_claim_of, key_changes.values()))
    allowed = [item for item in key_changes.items() if rivals[_claim_of(item[1])] <= MAX_RIVAL_KEY_CHANGES]
    return dict(sorted(allowed, key=lambda item: item[1].position))


def _claim_of(change: KeyChange) -> tuple[PeerId, tuple[int, int], PeerId]:
    """Return what a key change has in common with the rivals that the same key has signed."""
    return change.first_key, change.position, change.signer


def _find_disowned(rules: Rules, revocations: Sequence[bytes], key_changes: Iterable[KeyChange]) -> set[bytes]:
    """Return the revocations that a member's key has signed, and that a pending recovery of that member omits."""
    disowned: set[bytes] = set()
    for change in key_changes:
        history = rules.history_from(change.first_key)
        if history is None or not change.is_recovery or change.position <= history.position:
            continue
        for data in revocations:
            signed = decode(data)
            assert isinstance(signed, SignedRevocation)
            if not change.keeps_revocation(digest_of(data)) and revocation_signers(signed, history.keys):
                disowned.add(data)
    return disowned


def _without_changes_after_rivals(key_changes: dict[bytes, KeyChange], winner: KeyChange) -> dict[bytes, KeyChange]:
    """Leave out the changes that could follow from one with rivals, since no record has settled between those.

    Each rival's keys could otherwise sign rivals of their own, and fill `MAX_DOCUMENTS` with them. A plain limit on
    their number would leave peers with different ones, depending on the order of arrival.
    """
    claims = sum(_claim_of(change) == _claim_of(winner) for change in key_changes.values())
    if claims == 1:
        return key_changes

    def may_follow_winner(change: KeyChange) -> bool:
        # Rivals by the member key leave the recovery key as it is, so the next generation does not depend on them.
        return change.first_key == winner.first_key and (winner.is_recovery or change.generation == winner.generation)

    return {data: change for data, change in key_changes.items() if not may_follow_winner(change)}


def _changes_of_recovering_members(rules: Rules, key_changes: dict[bytes, KeyChange]) -> list[bytes]:
    """Return the changes of each member whose recovery key has signed one that is due in this epoch."""
    recovering = {
        change.first_key
        for data, change in key_changes.items()
        if change.is_recovery and change.epoch <= rules.epoch and _is_valid(rules, data)
    }
    return [data for data, change in key_changes.items() if change.first_key in recovering]


def _is_valid(rules: Rules, data: bytes) -> bool:
    """Return whether a document can be the next one to apply."""
    try:
        apply_document(rules, data)
    except CharterError:
        return False
    return True


def _keys_over_quota(rules: Rules, held: Iterable[bytes]) -> frozenset[PeerId]:
    """Return the members' keys that have more revocations than a member may make alone, if members may be faulty.

    Each revocation changes the rules, and so ends the attempts that are forming. A faulty member could stop the run by
    revoking made-up peers without end. Peers would not agree on which of those came first, so once there are too many,
    none applies unless a record has it already.
    """
    if not rules.charter.quorum.faults:
        return frozenset()
    documents = [*rules.revoked.key_changes, *map(decode, held)]
    revocations = {document.revocation for document in documents if isinstance(document, SignedRevocation)}
    revoked_keys = [revocation.key for revocation in revocations | rules.revoked.entries]

    # All keys of a member share one quota.
    changes = [document.change for document in documents if isinstance(document, SignedKeyChange)]
    first_key_of = {change.key: change.first_key for change in changes}
    counts = Counter(first_key_of.get(key, key) for key in revoked_keys)
    keys = {*revoked_keys, *first_key_of}
    return frozenset(key for key in keys if counts[first_key_of.get(key, key)] > MAX_OWN_REVOCATIONS)


def _needs_more_signatures(rules: Rules, document: SignedDocument, over_quota: Set[PeerId]) -> bool:
    """Return whether a document revokes passports of a key that is over its quota, without the members' threshold."""
    if not isinstance(document, SignedRevocation) or document.revocation.key not in over_quota:
        return False
    return len(revocation_signers(document, rules.member_keys)) < rules.threshold


def _find_outvoted(on_record: Rules, held: Iterable[bytes]) -> list[bytes]:
    """Return the held amendments and key changes that can never apply.

    These are the amendments whose epoch has another one in the commit records (`on_record`), all that follow them, and
    the key changes that recorded ones have overtaken.
    """
    losers: dict[str, bytes] = {}
    amendments: list[tuple[Amendment, bytes]] = []
    for data in held:
        document = decode(data)
        if isinstance(document, SignedAmendment):
            amendments.append((document.amendment, data))
        elif isinstance(document, SignedKeyChange) and on_record.has_overtaken(document.change):
            losers[digest_of(data)] = data
    amendments.sort(key=lambda pair: pair[0].epoch)

    for amendment, data in amendments:
        recorded = on_record.of_epoch(amendment.epoch)
        has_lost_its_epoch = recorded is not None and recorded.digest != digest_of(data)
        if has_lost_its_epoch or amendment.previous in losers:
            losers[digest_of(data)] = data
    return list(losers.values())


def _judge(rules: Rules, held: Sequence[bytes], data: bytes) -> Verdict:
    """Return an older peer's verdict on a well-formed document that it does not have yet."""
    document = decode(data)
    if isinstance(document, SignedKeyChange):
        return _judge_key_change(rules, held, data, document.change)
    if isinstance(document, SignedAmendment):
        verdict = _judge_amendment(rules, held, data)
    else:
        verdict = _judge_revocation(rules, held, data, document)

    # The document may have been signed with a key that a held change replaces, and so belong before that change.
    is_refused = isinstance(verdict, Rejected) and verdict.code == "refused"
    if is_refused and _key_changes_in(held) and _would_apply(rules, held, data):
        return Accepted(data)
    return verdict


def _newest_of(rules: Rules, held: Iterable[bytes]) -> Rules:
    newest, _ = _apply_guessed(rules, held)
    return newest


def _key_changes_in(held: Iterable[bytes]) -> dict[bytes, KeyChange]:
    documents = {data: decode(data) for data in held}
    return {data: document.change for data, document in documents.items() if isinstance(document, SignedKeyChange)}


def _would_apply(rules: Rules, held: Iterable[bytes], data: bytes) -> bool:
    """Return whether a document has a place among the held ones."""
    _, applied = _apply_guessed(rules, (*held, data))
    return data in applied


def _judge_key_change(
    rules: Rules, held: Sequence[bytes], data: bytes, change: KeyChange
) -> Accepted | AlreadyKnown | Rejected:
    """Accept a key change if it would apply without its unrecorded rivals, so that all peers come to hold the same."""
    if any(signed.change == change for signed in rules.revoked.key_changes):
        return AlreadyKnown()
    rivals = {other for other, rival in _key_changes_in(held).items() if _claim_of(rival) == _claim_of(change)}
    # The one that exceeds the limit is still accepted, because it shows other peers that the limit is exceeded.
    if len(rivals) > MAX_RIVAL_KEY_CHANGES:
        return Rejected("too_many", f"one key has signed more than {MAX_RIVAL_KEY_CHANGES} rival key changes")

    others = [other for other in held if other not in rivals]
    if _would_apply(rules, others, data):
        return Accepted(data)
    try:
        apply_document(_newest_of(rules, others), data)
    except CharterError as error:
        return Rejected("refused", str(error))
    return Rejected("refused", f"a key change of {change.member} that follows rival ones, which no record has settled")


def _judge_revocation(
    rules: Rules, held: Sequence[bytes], data: bytes, signed: SignedRevocation
) -> Accepted | AlreadyKnown | Rejected:
    """Accept a revocation if it is valid under the newest rules, or under the recorded ones and not disowned."""
    if signed.revocation in rules.revoked.entries:
        return AlreadyKnown()
    # The one that exceeds the quota is still accepted, because it shows other peers that the quota is exceeded.
    if _needs_more_signatures(rules, signed, _keys_over_quota(rules, held)):
        return Rejected("too_many", describe_quota(signed.revocation.key))
    newest = _newest_of(rules, held)
    if signed.revocation in newest.revoked.entries:
        return AlreadyKnown()

    try:
        apply_document(newest, data)
    except CharterError as error:
        if not _is_valid(rules, data) or _find_disowned(rules, [data], _key_changes_in(held).values()):
            return Rejected("refused", str(error))
    return Accepted(data)


def _judge_amendment(rules: Rules, held: Sequence[bytes], data: bytes) -> Verdict:
    """Accept an amendment if it validly follows a known epoch, and no rival for its own epoch beats it."""
    newest = _newest_of(rules, held)
    verdict = judge_amendment(newest, held, data)
    if not isinstance(verdict, Equivocation) or verdict.epoch <= rules.epoch:
        return verdict
    rival = newest.of_epoch(verdict.epoch)
    return Accepted(data) if rival is not None and digest_of(data) < rival.digest else verdict
