"""Finds the member that a user wants to expel, and tells the signers what follows.

An *expulsion* is a final revocation of all of a member's passports. It names the key under which the charter lists the
member, so it still applies if the member replaces its key while the others sign.
"""

from difflib import get_close_matches

from swarm.charter.checks import fold_name
from swarm.charter.epochs import Rules
from swarm.charter.faults import describe_faults, fault_tolerance
from swarm.charter.manifest import Member, SecureSum
from swarm.charter.revocation import NO_REASON, Revocation
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import UsageError
from swarm.text.names import format_names


def find_member(rules: Rules, typed: str) -> Member:
    """Return the member with this name in any letter case, even if it has left. Raises `UsageError` if none has it."""
    by_name = {fold_name(member.name): member for member in rules.charter.members}
    name = fold_name(typed.strip())
    if name in by_name:
        return by_name[name]

    similar = get_close_matches(name, by_name, n=1)
    if similar:
        raise UsageError(f"no member is named {typed!r}: did you mean {by_name[similar[0]].name!r}?")
    names = format_names(member.name for member in rules.active_members)
    raise UsageError(f"no member is named {typed!r}: give one of {names}")


def describe_expulsion(member: Member, reason: str) -> str:
    """Describe a proposed expulsion in one line. Its reason is only quoted, because its author chose it."""
    effect = f"expel {member.name}, and shut out all its peers"
    return effect if reason == NO_REASON else f'{effect} (reason: "{reason}")'


def describe_consequences(member: Member, rules: Rules) -> list[str]:
    """Say what the expulsion of a member means for the others."""
    name = member.name
    if rules.revoked.has_expelled(rules.revoked.history_of(member)):
        return []
    if member not in rules.active_members:
        return [f"{name} has left already, so this only keeps its recovery key from bringing it back"]

    staying = [other.name for other in rules.active_members if other != member]
    lines = [
        f"afterwards, the members are {format_names(staying)}, and only a new invitation brings {name} back",
        f"{name} keeps the model that it has, and its past updates stay in the model",
    ]
    charter = rules.charter
    too_few_for_sums = isinstance(charter.aggregation, SecureSum) and len(staying) < SECURE_MEMBERS
    if rules.threshold > len(staying):
        # A successor can only drop members, so it would be refused where too few remain for a secure sum.
        if too_few_for_sums:
            remedy = "`tapestry export` the model, and `tapestry found --adopt` it"
        else:
            remedy = "see `tapestry successor --help`"
        lines.append(
            f"warning: it takes {rules.threshold} signatures, so {name} itself must sign. If it refuses, the others "
            f"continue without it in a new run: {remedy}"
        )

    if too_few_for_sums:
        lines.append("warning: secure sums need three members, so training will pause until you invite a new one")

    revoked = rules.revoked.plus(Revocation(run_id=rules.run_id, key=member.key, reason=NO_REASON))
    if fault_tolerance(charter, revoked).faults < fault_tolerance(charter, rules.revoked).faults:
        lines.append(f"warning: the run will tolerate fewer faults: {describe_faults(charter, revoked)}")

    gone = {history.key for history in rules.founder_histories if revoked.has_member(history.member)}
    staying_founders = len(set(rules.founder_keys) - gone)
    if rules.key_of(member) in rules.founder_keys and staying_founders < charter.founders.threshold:
        lines.append(
            f"warning: a rollback or a recovery needs {charter.founders.threshold} founders, and only "
            f"{staying_founders} will be members"
        )
    return lines
