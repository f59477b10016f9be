"""Finds the decisions that a run has recorded and then lost, and tells the members how to decide them again.

Releases before 0.12 guess the order of the documents again after a rollback, so the first new record may leave one out:
an admission lacks a signature, for example, if its sponsor's expulsion now comes first. Records cannot be changed, and
nobody but the members may sign. A node therefore keeps the log as it was, and compares it with the rules in force.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.charter.amendment import Amendment, SignedAmendment, changes
from swarm.charter.epochs import Rules, decode, digest_of
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.log import apply_in_order, is_applied
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.wording import describe_revocation, format_reason
from swarm.text.escaping import shell_word
from swarm.text.names import format_names


class FormerLog(msgspec.Struct, frozen=True, kw_only=True):
    """A log that the run's chain does not continue."""

    documents: tuple[bytes, ...]
    """The entries from the founding charter on, each of which is valid at its turn."""
    is_guessed: bool = False
    """Whether the records are gone, so that the entries may have been mere requests."""


@dataclass(frozen=True)
class LostDecision:
    """An entry of a former log that the members have not decided again."""

    data: bytes
    before: Rules
    """The rules under which it was valid."""
    source: FormerLog

    @property
    def withdrawal(self) -> Revocation | None:
        """The member's statement, if the decision is a withdrawal of data."""
        document = decode(self.data)
        if isinstance(document, SignedRevocation) and document.revocation.data is not None:
            return document.revocation
        return None


def find_lost(founding_rules: Rules, former_logs: Iterable[FormerLog], rules: Rules) -> list[LostDecision]:
    """Return the entries of former logs whose effect these rules lack, each one once."""
    lost: dict[str, LostDecision] = {}
    for former in former_logs:
        for data, before in _valid_entries(founding_rules, former.documents):
            if not _is_settled(data, before, rules):
                lost.setdefault(digest_of(data), LostDecision(data, before, former))
    return list(lost.values())


def _valid_entries(rules: Rules, documents: Sequence[bytes]) -> Iterator[tuple[bytes, Rules]]:
    """Yield each document that is valid at its turn, with the rules before it."""
    for data in documents:
        after, applied = apply_in_order(rules, [data])
        if applied:
            yield data, rules
        rules = after


def _is_settled(data: bytes, before: Rules, rules: Rules) -> bool:
    """Return whether a document is in force, or a later decision has taken its place."""
    if is_applied(rules, data):
        return True
    match decode(data):
        case SignedAmendment(amendment=amendment):
            return not (_missing_members(amendment, before, rules) or _missing_settings(amendment, before, rules))
        case SignedKeyChange(change=change):
            return rules.has_overtaken(change)
        case SignedRevocation(revocation=revocation):
            history = rules.history_with(revocation.key)
            has_replaced_key = history is not None and history.key != revocation.key
            if has_replaced_key and not revocation.is_final and revocation.data is None:
                return True  # A departure and a member's own ban end with its key.
            return _scope_of(revocation) in map(_scope_of, rules.revoked.entries)


def _scope_of(revocation: Revocation) -> tuple[str, ...]:
    """Return what a revocation withdraws, whatever its reason."""
    if revocation.data is not None:
        return revocation.data.member, revocation.data.id
    return revocation.key, revocation.peer, revocation.passport


def _missing_members(amendment: Amendment, before: Rules, rules: Rules) -> list[str]:
    """Return the names of the members that an amendment has admitted, and that have not been admitted again."""
    earlier_keys = {member.key for member in before.charter.members}
    admitted_since = {member.name for member in rules.charter.members if member.key not in earlier_keys}
    admitted = [member.name for member in amendment.charter.members if member.key not in earlier_keys]
    return [name for name in admitted if name not in admitted_since]


def _missing_settings(amendment: Amendment, before: Rules, rules: Rules) -> list[str]:
    """Return the keys of the charter that an amendment has changed, and that have their earlier value again."""
    changed_since = {change.key for change in changes(before.charter, rules.charter)}
    return [change.key for change in changes(before.charter, amendment.charter) if change.key not in changed_since]


def describe_lost(lost: LostDecision, rules: Rules, file: Path) -> str:
    """Say what has been lost and how the members decide it again, given the path of the document's file."""
    sign = f"`tapestry run sign {shell_word(file)}`"
    match decode(lost.data):
        case SignedAmendment(amendment=amendment):
            told = _describe_amendment(amendment, lost.before)
            remedy = _amendment_remedy(amendment, lost.before, rules, sign)
        case SignedKeyChange(change=change):
            told = f"{change.member} replaces its key with {change.key}"
            remedy = f"{change.member} repeats it with `tapestry run rekey`"
            if rules.history_from(change.first_key) is None:
                remedy = f"It is recorded again once the admission of {change.member} is"
        case SignedRevocation(revocation=revocation):
            told = describe_revocation(revocation, lost.before)
            remedy = f"Once all peers are upgraded, a member types {sign}"
            if revocation.data is not None:
                member = revocation.data.member
                remedy = (
                    f"Exports and audits from this folder still report it. It is recorded again once {member} is a "
                    f"member with the same key. With another key, {member} repeats `tapestry run withdraw`"
                )

    problem = "a restart of the run has lost this decision"
    if lost.source.is_guessed:
        problem = "a restart of the run may have lost this decision, but the records that would show it are gone"
    dismissal = "" if lost.withdrawal else f". If the members no longer want it, delete {shell_word(file)}"
    return f"{problem}: {told}. {remedy}{dismissal}"


def _describe_amendment(amendment: Amendment, before: Rules) -> str:
    admitted = _missing_members(amendment, before, before)
    if admitted:
        return f"the admission of {format_names(admitted)}"
    return format_reason(changes(before.charter, amendment.charter))


def _amendment_remedy(amendment: Amendment, before: Rules, rules: Rules, sign: str) -> str:
    """Name the command that restores an amendment. It can be signed again unless another one has taken its epoch."""
    same_epoch = before.of_epoch(rules.epoch)
    if same_epoch is not None and same_epoch.digest == rules.digest:
        if before.epoch == rules.epoch:
            return f"Once all peers are upgraded, and before any other change of the charter, a member types {sign}"
        return f"Restore the earlier lost amendments first. If it is still missing then, a member types {sign}"

    names = _missing_members(amendment, before, rules)
    if names:
        return (
            f"To decide it again, a member types `tapestry run invite {shell_word(names[0])}=COUNTRY`, and {names[0]} "
            "joins with its old key: `tapestry join INVITATION --state NEW_FOLDER --member-key KEY`"
        )
    return "To decide it again, propose it with `tapestry run set` or `tapestry charter amend`"
