"""Chooses and checks the governance documents that a restart lists, with which its first record has to begin."""

from collections.abc import Sequence

from swarm.charter.epochs import Rules, digest_of
from swarm.charter.log import apply_in_order, is_applied
from swarm.storage.log_replica import LogReplica


def listed_by_rollback(replica: LogReplica, on_record: Rules) -> tuple[str, ...]:
    """Return the `documents` of a new rollback to a record with these rules.

    They include no request. Rounds continue until the rollback is in force, and might record a conflicting one.
    """
    return _list(replica, replica.entries_after(on_record))


def listed_by_recovery(replica: LogReplica, on_record: Rules, round_number: int) -> tuple[str, ...]:
    """Return the `documents` of a restart that replaces a lost quorum, and therefore appends the due requests."""
    _, documents = replica.upcoming(on_record, round_number)
    return _list(replica, documents)


def _list(replica: LogReplica, documents: Sequence[bytes]) -> tuple[str, ...]:
    """Return the documents' digests, unless the run may have older peers, which would refuse the field."""
    return tuple(map(digest_of, documents)) if replica.log.rules.has_log else ()


def omitted_by_restart(replica: LogReplica, on_record: Rules, listed: Sequence[str]) -> list[bytes]:
    """Return the entries that could not be recorded again after the documents which a restart lists."""
    entries = replica.entries_after(on_record)
    rules, _ = apply_in_order(on_record, (*replica.with_digests(listed), *entries))
    return [data for data in entries if not is_applied(rules, data)]


def can_supply(replica: LogReplica, on_record: Rules, listed: Sequence[str]) -> bool:
    """Return whether a node has all that a restart lists, without which nobody could make its first record."""
    _, documents = apply_in_order(on_record, replica.with_digests(listed))
    return len(documents) == len(listed)
