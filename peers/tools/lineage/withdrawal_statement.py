"""Composes a member's statement of a withdrawal (`swarm.charter.withdrawal`) from the report on that withdrawal.

The command that signs statements may be typed again at any time, so this also recognises one that the run already has.
"""

import math
from collections.abc import Collection

from peers.tools.lineage.withdrawal import Folders, WithdrawalReport
from swarm.charter.epochs import Rules
from swarm.charter.revocation import Revocation
from swarm.charter.withdrawal import MAX_LISTED, Withdrawal
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.withdrawn import WithdrawnData


def first_affected_round(data: WithdrawnData, report: WithdrawalReport, *, may_miss_update: bool) -> int:
    """Return the first round that has counted the data, or may have or may yet, or 0 if there is none.

    Args:
        may_miss_update: Whether a peer without a ledger here has only just stopped, perhaps in the middle of a round.
    """
    stated_in = min((number for _, number in _carried_statements(data, report)), default=math.inf)
    # The member has stated that its peers no longer use the data, which only a ledger can contradict.
    rounds = [
        update.round for update in report.impact.contributions if not update.is_assumed or update.round < stated_in
    ]
    if rounds:
        return min(rounds)
    is_undecided = report.has_unconfirmed_update or (may_miss_update and stated_in == math.inf)
    return report.last_round + 1 if is_undecided else 0


def find_statement(data: WithdrawnData, report: WithdrawalReport, rules: Rules, first_round: int) -> Revocation | None:
    """Return an earlier statement on this data by which `first_round` counts as affected, if there is one."""
    stated_in = dict(_carried_statements(data, report))
    for revocation in rules.revoked.withdrawals:
        statement = revocation.data
        if statement is None or statement.id != data.id:
            continue
        if not first_round or 0 < statement.first_round <= first_round < stated_in.get(revocation, math.inf):
            return revocation
    return None


def _carried_statements(data: WithdrawnData, report: WithdrawalReport) -> list[tuple[Revocation, int]]:
    """Return the statements on this data in the report's chain, each with the round whose record carries it."""
    carried = report.newest.withdrawals.items()
    return [(revocation, number) for revocation, number in carried if revocation.data and revocation.data.id == data.id]


def new_statement(
    folders: Folders, report: WithdrawalReport, *, member: str, name: str, first_round: int, stopped: Collection[PeerId]
) -> Withdrawal:
    """Return the statement, which has nothing of the data's own name, paths or digests."""
    data = folders.data
    artefacts = [artefact for trail in report.trails for session in trail.sessions for artefact in session.data]
    ids = [artefact.artifact_id for artefact in artefacts if data.is_in(artefact.source, artefact.version)]
    peers = sorted({trail.peer for trail in report.trails if trail.peer is not None})
    records = {round_.number: round_.record for round_ in report.newest.rounds}
    return Withdrawal(
        id=data.id,
        member=member,
        kind=data.kind,
        name=name,
        artefacts=tuple(dict.fromkeys(reversed(ids)))[:MAX_LISTED],
        first_round=first_round,
        clean_record=records.get(first_round - 1, ""),
        peers=tuple(peers[:MAX_LISTED]),
        assumed=report.impact.missing_peers[:MAX_LISTED],
        unaffected=tuple(sorted(folders.unaffected.difference(peers))[:MAX_LISTED]),
        stopped=tuple(sorted(stopped)[:MAX_LISTED]),
    )
