"""Certifies the log of governance documents to nodes that have no commit records.

A consortium's records are for its members only, so its server cannot read the order of the documents from them, and
neither can a peer or a command that has only just connected. Each member's peer therefore signs the *head* of the log
that its records prove, as the witnesses of a transparency log do. The signed heads of more members than may be faulty
are a *certificate*: an honest member vouches for that log, so a server can withhold it, but cannot alter its rules.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules, RulesId
from swarm.charter.log import Log
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import PassportError, ProtocolError
from swarm.net import wire

MAX_HEADS = 1_024
"""The maximum number of signed heads that are read from one message."""
_MAX_SKIPPED = 64
"""A certified log has no invalid entry, so the search for one ends after this many documents that do not apply."""
_MAX_HEAD_BYTES = 2 * passports.MAX_PASSPORT_BYTES


def signers_needed(rules: Rules) -> int:
    """Return how many members certify a log. One is enough only if it is alone, because its key may be stolen."""
    members = len(rules.active_members)
    faults = min(rules.charter.quorum.faults, (members - 1) // 3)
    return max(1, min(members, 2), faults + 1)


@dataclass(frozen=True)
class _Vouched:
    """A verified head, and the member whose peer has signed it."""

    member: str
    rules: RulesId
    length: int
    sealed: wire.Sealed


class LogHeads:
    """The signed heads that one node holds: those of its own log, and each member's longest one beyond that."""

    def __init__(self) -> None:
        self._vouched: list[_Vouched] = []

    @property
    def signed(self) -> tuple[wire.Sealed, ...]:
        """The heads as they are sent and stored."""
        return tuple(entry.sealed for entry in self._vouched)

    def certifies(self, log: Log) -> bool:
        """Return whether enough members have signed this log's head."""
        return len(self._members_behind(log)) >= signers_needed(log.rules)

    def longest_certified(self, log: Log, documents: Iterable[bytes], heads: Sequence[wire.Sealed]) -> Log:
        """Take signed heads, and return the longest certified log that these documents make of this node's own."""
        unverified = _group_by_rules(heads[:MAX_HEADS], min_length=len(log.documents))
        own_length = len(log.documents)
        self._add(log, unverified.pop(log.rules.in_force, []), own_length)

        certified = log
        for tried, data in enumerate(documents):
            skipped = tried - (len(log.documents) - own_length)
            if not unverified or skipped >= _MAX_SKIPPED:
                break
            log = log.extended([data])
            self._add(log, unverified.pop(log.rules.in_force, []), len(certified.documents))
            if self.certifies(log):
                certified = log
        return certified

    def forget_before(self, log: Log) -> None:
        """Drop the heads that a node's log has passed."""
        length = len(log.documents)
        self._vouched = [entry for entry in self._vouched if entry.length > length or entry.rules == log.rules.in_force]

    def _members_behind(self, log: Log) -> set[str]:
        return {entry.member for entry in self._vouched if entry.rules == log.rules.in_force}

    def _add(self, log: Log, heads: Sequence[wire.Sealed], own_length: int) -> None:
        """Keep the valid ones among the signed heads of a log, until they certify it."""
        length = len(log.documents)
        for sealed in heads:
            if self.certifies(log):
                return
            member = _signing_member(sealed, log)
            if member is None or member in self._members_behind(log):
                continue

            # A member gets only one place beyond this node's log, so that it cannot fill the list with made-up logs.
            ahead = [entry for entry in self._vouched if entry.member == member and entry.length > own_length]
            if length > own_length:
                if any(entry.length > length for entry in ahead):
                    continue
                self._vouched = [entry for entry in self._vouched if entry not in ahead]
            self._vouched.append(_Vouched(member, log.rules.in_force, length, sealed))


def signed_length(heads: Sequence[wire.Sealed]) -> int:
    """Return the length of the longest log that any of these heads claims, without verifying it."""
    groups = _group_by_rules(heads[:MAX_HEADS], min_length=0)
    return max((wire.decode(group[0].payload, wire.LogHead).length for group in groups.values()), default=0)


def _group_by_rules(heads: Sequence[wire.Sealed], min_length: int) -> dict[RulesId, list[wire.Sealed]]:
    """Group well-formed heads of at least this length by the rules that they name, without verifying them."""
    groups: dict[RulesId, list[wire.Sealed]] = {}
    for sealed in heads:
        try:
            head = wire.decode(sealed.payload, wire.LogHead)
        except ProtocolError:
            continue
        if head.length >= min_length and len(sealed.payload) <= _MAX_HEAD_BYTES:
            groups.setdefault(head.rules, []).append(sealed)
    return groups


def _signing_member(sealed: wire.Sealed, log: Log) -> str | None:
    """Return the member whose peer has validly signed this log's head, or None if there is none."""
    try:
        head = wire.unseal(sealed, wire.LogHead)
        signed = passports.decode(head.passport)
    except ProtocolError, PassportError:
        return None
    if head.run_id != log.rules.run_id or head.length != len(log.documents):
        return None

    # A certificate outlives its passports, so their expiry is ignored.
    verdict = log.rules.admit(signed, sealed.author, signed.payload.not_before)
    is_members_peer = signed.payload.role == "peer" and signed.payload.member != OPEN_MEMBER
    return signed.payload.member if isinstance(verdict, Admitted) and is_members_peer else None
