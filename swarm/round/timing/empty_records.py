"""Decides when a run needs a record without updates, because something cannot wait for the next round of training.

Such a record serves one of these purposes:

- It replaces a voter that leaves or has vanished, while a quorum still remains. Every record names the next voters.
- It carries the founders' *documents* while nobody trains: amendments, revocations, and *restarts*, which name new
  voters and may roll the run back.
- It counts down a run's final rounds (`run.final_rounds`), so that a run can end without a trainer.
- It is the last record, and states the trainers' scores of the final model (`run.scoring_seconds`).
- It carries documents after the run has finished, such as a new key or a withdrawal, while a quorum stays online.

A voter asks for an attempt if `wants_record`, and that attempt's leader makes the record if `is_record_needed`.
"""

from swarm.chain.restarts import read_restart
from swarm.chain.roster import Roster
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.round.context import Context
from swarm.round.timing.attendance import TRAINING_PHASES
from swarm.round.timing.due import update_grace_s
from swarm.round.timing.handover import handover_limit_s, has_left, is_over, is_scoring
from swarm.round.timing.shortages import lacks_trainers

NOT_NEEDED = "not_needed"
"""The code with which a leader refuses a roster that has no update and would change nothing else."""
_SCORING_S = 1800.0
"""How much longer the last record waits for a trainer that is online, because a step on a CPU can take many minutes."""


def wants_record(ctx: Context) -> bool:
    """Return whether this peer, as a voter, has a reason for a record that cannot wait for the next updates."""
    if not ctx.is_voter:
        return False
    if ctx.is_leaving:
        return not has_left(ctx)
    if _is_too_early(ctx):
        return False
    if is_over(ctx) and not ctx.voter_set.restarts:
        return _has_pending_documents(ctx) and _has_quorum_stayed(ctx)

    # After a rollback, trainers may download for an hour, but the founder waits for the record and newcomers need it.
    if any(read_restart(document, ctx.run).undoes for document in ctx.voter_set.restarts):
        return True
    if is_scoring(ctx):
        is_end_amended = ctx.replica.rulebook.upcoming.charter.run != ctx.head.rules.charter.run
        return _has_scores(ctx) or is_end_amended
    if is_training_under_way(ctx):
        return False  # the next round of updates serves all the remaining purposes
    if ctx.attendance.replaceable_voters():
        return True
    return _has_waited_for_trainers(ctx)


def _has_quorum_stayed(ctx: Context) -> bool:
    """Return whether enough voters of a finished run have stayed to make a record. Older releases make none."""
    staying = {peer for peer, announcement in ctx.peer.announced().items() if announcement.phase == "auxiliary"}
    return ctx.head.rules.has_log and ctx.voter_set.has_quorum(staying | {ctx.me} | ctx.voter_set.witnesses)


def _is_too_early(ctx: Context) -> bool:
    """Return whether records are postponed, or the round is so new that voters may not have announced themselves."""
    announced_by_s = ctx.open_round.began_s + 2 * update_grace_s(ctx.run)
    return monotonic_s() < max(ctx.open_round.no_record_until_s, announced_by_s)


def _has_waited_for_trainers(ctx: Context) -> bool:
    """Return whether documents or a run's final rounds have waited long enough for a round of updates.

    The wait is limited, because trainers may announce themselves while they still lack text or memory.
    """
    waited_s = monotonic_s() - ctx.open_round.began_s
    has_trainer = ctx.attendance.have_trainer()
    if _has_pending_documents(ctx):
        return not has_trainer or lacks_trainers(ctx) or waited_s >= handover_limit_s(ctx.run)
    limit_s = handover_limit_s(ctx.run) if has_trainer else ctx.run.charter.training.round_seconds
    return _is_finishing(ctx) and waited_s >= limit_s


def _is_finishing(ctx: Context) -> bool:
    """Return whether the run's final rounds have begun. The rounds of a retraining before them wait for trainers."""
    return ctx.head.rules.last_round > ctx.head.round and not ctx.head.position.is_finish_postponed


def is_record_needed(ctx: Context, roster: Roster) -> bool:
    """Return whether a roster without updates is worth a record."""
    # A peer that has used up its update in a secure sum can contribute again only in the next round.
    has_spent_peer = any(participant.is_spent for participant in roster.participants)
    if ctx.replica.attempt_documents or ctx.voter_set.restarts or _is_finishing(ctx) or has_spent_peer:
        return True

    leaving = {participant.peer for participant in roster.participants if participant.leaves}
    absent = frozenset[PeerId]() if is_training_under_way(ctx) else ctx.voter_set.peers - roster.index.keys()
    return bool(ctx.voter_set.replaceable(absent) or leaving & ctx.voter_set.peers)


def postpone_record(ctx: Context) -> None:
    """Ask for no record for a while, because the last one turned out to be unnecessary.

    That happens when a voter's clock is wrong: it seems to have left the DHT, but comes when it is called.
    """
    ctx.open_round.postpone_records(handover_limit_s(ctx.run))


def is_training_under_way(ctx: Context) -> bool:
    """Return whether trainers are working towards a round that can commit, which an empty record would only disturb."""
    return ctx.due.is_busy and not lacks_trainers(ctx)


def _has_scores(ctx: Context) -> bool:
    """Return whether the trainers have scored the final model, or have had their time to do so."""
    # A trainer announces "ready" once it has its score.
    trainers = [announcement for announcement in ctx.peer.announced().values() if announcement.phase in TRAINING_PHASES]
    has_scored = [trainer.round == ctx.round and trainer.phase == "ready" for trainer in trainers]
    waited_s = monotonic_s() - ctx.open_round.began_s
    if any(has_scored):
        return all(has_scored) or waited_s >= handover_limit_s(ctx.run)

    extra_s = handover_limit_s(ctx.run) + _SCORING_S if trainers else 0
    return waited_s >= ctx.run.charter.run.scoring_seconds + extra_s


def _has_pending_documents(ctx: Context) -> bool:
    """Return whether amendments, revocations or restarts are waiting for a record to carry them."""
    return bool(ctx.replica.rulebook.own_choice.documents or ctx.voter_set.restarts)
