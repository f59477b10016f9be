"""A reference model of a consortium's rules, written from `docs/guides/members.md` without any code of the product.

Keys and peers are plain names, and a signature is the name of its key. A member is known by its first key.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property

MAX_KEY_CHANGES = 8
"""The recovery key works this many times, and the member key this many times in a row."""


@dataclass(frozen=True)
class Member:
    name: str
    first_key: str

    @property
    def first_recovery_key(self) -> str:
        return f"recovery of {self.first_key}"


@dataclass(frozen=True)
class Amendment:
    previous: Amendment | None
    members: tuple[Member, ...]
    contact: str
    from_round: int


@dataclass(frozen=True)
class Expulsion:
    member: Member


@dataclass(frozen=True)
class Ban:
    """The members' ban of one member's peer."""

    member: Member
    peer: str


@dataclass(frozen=True)
class OwnBan:
    key: str
    peer: str


@dataclass(frozen=True)
class Departure:
    key: str


@dataclass(frozen=True)
class Withdrawal:
    name: str
    key: str
    dataset: int


@dataclass(frozen=True)
class Keys:
    """A member's keys. A key change states the new ones."""

    member: Member
    key: str
    recovery_key: str
    recoveries: int = 0
    changes_in_a_row: int = 0
    kept_peers: frozenset[str] = frozenset()


Statement = Amendment | Expulsion | Ban | OwnBan | Departure | Withdrawal | Keys


@dataclass(frozen=True)
class Document:
    statement: Statement
    signers: tuple[str, ...]
    """For a key change, only the key that authorises it."""

    @property
    def from_round(self) -> int:
        return self.statement.from_round if isinstance(self.statement, Amendment) else 1


@dataclass(frozen=True)
class State:
    """The rules after a sequence of decisions."""

    founders: tuple[Member, ...]
    decided: tuple[Statement, ...] = ()

    @cached_property
    def amendments(self) -> list[Amendment]:
        return [statement for statement in self.decided if isinstance(statement, Amendment)]

    @property
    def amendment(self) -> Amendment | None:
        return self.amendments[-1] if self.amendments else None

    @property
    def members(self) -> tuple[Member, ...]:
        return self.founders if self.amendment is None else self.amendment.members

    @cached_property
    def active(self) -> list[Member]:
        """The members that have neither been expelled, nor left with the key that they still have."""
        remaining = [member for member in self.members if Expulsion(member) not in self.decided]
        return [member for member in remaining if Departure(self.keys(member).key) not in self.decided]

    @cached_property
    def voting_keys(self) -> list[str]:
        return [self.keys(member).key for member in self.active]

    @property
    def threshold(self) -> int:
        """More than two thirds of the members."""
        return next(count for count in range(1, len(self.active) + 2) if 3 * count > 2 * len(self.active))

    def key_history(self, member: Member) -> list[Keys]:
        changes = [statement for statement in self.decided if isinstance(statement, Keys)]
        first = Keys(member, member.first_key, member.first_recovery_key)
        return [first, *(change for change in changes if change.member == member)]

    def keys(self, member: Member) -> Keys:
        return self.key_history(member)[-1]

    def admits(self, member: Member, issuer: str, peer: str) -> bool:
        """Return whether a passport is valid that one of a member's present or former keys has signed for a peer."""
        keys = self.keys(member)
        is_banned = Ban(member, peer) in self.decided or OwnBan(keys.key, peer) in self.decided
        return member in self.active and not is_banned and (issuer == keys.key or peer in keys.kept_peers)

    def allows(self, document: Document) -> bool:
        """Return whether a document can be the next decision."""
        statement = document.statement
        if statement in self.decided:
            return False
        is_agreed = len(set(document.signers).intersection(self.voting_keys)) >= self.threshold

        match statement:
            case Amendment():
                replaces_active_member = not set(self.active).issubset(statement.members)
                newcomers = set(statement.members).difference(self.members)
                admits_expelled_key = any(Expulsion(member) in self.decided for member in newcomers)
                is_next = statement.previous == self.amendment
                return is_agreed and is_next and not replaces_active_member and not admits_expelled_key
            case Expulsion() | Ban():
                return is_agreed
            case OwnBan(key) | Departure(key):
                return key in document.signers and key in self.voting_keys
            case Withdrawal(name, key):
                owners = [member for member in self.members if member.name == name]
                return key in document.signers and any(self.keys(owner).key == key for owner in owners)
            case Keys():
                return self._allows_key_change(statement, document.signers[0])

    def _allows_key_change(self, new: Keys, signer: str) -> bool:
        member = new.member
        if member not in self.founders and not any(member in amendment.members for amendment in self.amendments):
            return False
        old = self.keys(member)
        if max(new.recoveries, new.changes_in_a_row) > MAX_KEY_CHANGES:
            return False
        if signer == old.recovery_key:
            return (new.recoveries, new.changes_in_a_row) == (old.recoveries + 1, 0)

        # An expulsion names the first key. Only the recovery key can replace a key that a decision has named.
        is_revoked = Departure(old.key) in self.decided or (
            Expulsion(member) in self.decided and old.key == member.first_key
        )
        is_next = (new.recoveries, new.changes_in_a_row) == (old.recoveries, old.changes_in_a_row + 1)
        return signer == old.key and is_next and not is_revoked

    def after(self, documents: Iterable[Document]) -> State:
        """Return the rules after those of the documents that are valid at their turn."""
        state = self
        for document in documents:
            if state.allows(document):
                state = replace(state, decided=(*state.decided, document.statement))
        return state
