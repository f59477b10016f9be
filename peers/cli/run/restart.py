"""The founders' restarts of a run.

`tapestry run recover` gives new voters to a run that has lost its quorum. `tapestry run rollback` takes a run back to a
past state, or lists those that can be restored.
"""

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.charter.restart import restart_fields
from peers.cli.output import JsonFlag
from peers.cli.run.set_ import SetOptions, amend_charter
from peers.cli.run.visit import InviteArgument, KeyOption, Outcome, Visit, check_founder, sign_or_propose, visit_run
from peers.terminal.figures import format_count, format_duration
from swarm.charter import proposal
from swarm.charter import restart as restarts
from swarm.charter.restart import MAX_RESTART_ROUND, SignedRestart
from swarm.errors import TapestryError, UsageError

if TYPE_CHECKING:
    from swarm.observer.rollback import Rollback


_TRIES = 3


def recover(
    invite: InviteArgument,
    identity: KeyOption,
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Also replace voters that answer, and commit nothing.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Go on after most voters are lost, from the newest round that a reachable peer holds.

    Later rounds are lost, also if their voters return. While the voters have a quorum, nothing is changed.
    """
    visit_run(invite, identity, check_founder, partial(_recover, anyway=anyway)).show(as_json=as_json)


async def _recover(at: Visit, *, anyway: bool) -> Outcome:
    from swarm.observer.recovery import Recovery

    recovery = Recovery(at.entrance, at.say)
    plan = await recovery.plan(anyway=anyway)
    signed = await sign_or_propose(at, [SignedRestart(restart=plan.restart)], at.entrance.run.rules)
    if isinstance(signed, Outcome):
        return signed
    restart, following = plan.restart, await recovery.deliver(*signed)
    fields = {"following": following, "lost_voters": list(plan.lost_voters), "lost_rounds": plan.lost_rounds}
    lines = [
        f"the run goes on after round {restart.round}, in term {restart.term}",
        f"voting on the next record: {', '.join(restart.peers)}",
        f"peers that have taken the restart: {len(following)}; they pass it on",
        f"lost voters: {', '.join(plan.lost_voters) or 'none'}",
        f"lost rounds: {plan.lost_rounds} known, and any more that those voters committed after round {restart.round}",
    ]
    return Outcome(restart_fields(restart) | {"voters": list(restart.peers)} | fields, lines)


def rollback(
    invite: InviteArgument,
    identity: KeyOption,
    round_number: Annotated[
        int | None,
        typer.Option("--round", metavar="N", min=0, max=MAX_RESTART_ROUND, help="Go back to the state after round N."),
    ] = None,
    before: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, max=MAX_RESTART_ROUND, help="Go back to the newest state before round N."),
    ] = None,
    keep_rate: Annotated[
        bool, typer.Option("--keep-rate", help="Keep a learning rate that was raised after that round.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Take the model back to an earlier round. Without --round and --before, list what can be restored.

    All later rounds are given up for good, and so is a learning rate that was raised in them. Bans and other
    amendments stay in force, so ban the cause of a damage first.
    """
    if round_number is not None and before is not None:
        raise UsageError("give --round or --before, not both")
    wanted = round_number if before is None else before - 1
    work = _list if wanted is None else partial(_go_back, wanted, or_earlier=before is not None, keep_rate=keep_rate)
    visit_run(invite, identity, check_founder, work).show(as_json=as_json)


async def open_rollback(at: Visit) -> "Rollback":
    from swarm.observer.rollback import Rollback

    found = Rollback(at.entrance, at.say)
    await found.look()
    return found


async def _list(at: Visit) -> Outcome:
    found = await open_rollback(at)
    head, states = found.head, await found.states()
    figures = found.figures([past.round for past in states])
    rows = [asdict(past) | asdict(figures[past.round]) for past in states]
    document: dict[str, object] = {"run_id": at.entrance.run.id, "head": head, "restorable": rows}
    if not states:
        none = f"the run stands at round {head}, and no peer that answers can restore an earlier one"
        return Outcome(document, [none])
    lines = [f"{'round':>9} {'age':>9} {'tokens':>19}  held-out loss"]
    for past in states:
        of = figures[past.round]
        loss = "-" if of.held_out is None else f"{of.held_out:.3f}"
        loss += "" if of.held_out_round in (None, past.round) else f" (of round {of.held_out_round})"
        age = "-" if past.age_s is None else format_duration(past.age_s)
        lines.append(f"{past.round:>9} {age:>9} {of.tokens:>19,}  {loss}")
    lines.append(f"the run stands at round {head}. To go back, type this command again with --round N")
    return Outcome(document, lines)


async def _go_back(wanted: int, at: Visit, *, or_earlier: bool, keep_rate: bool = False) -> Outcome:
    from swarm.observer.rollback import GoneError

    found, outcome = await open_rollback(at), Outcome()
    for tries_left in reversed(range(_TRIES)):
        restart = await found.plan(wanted, or_earlier=or_earlier)
        # The rate comes first: otherwise the first round after the rollback would do the damage again.
        if not keep_rate and (rate := found.rate_in(restart.round)) < found.rate:
            epoch = await _lower_rate(at, rate, outcome)
            await found.look()
            restart = replace(restart, epoch=max(restart.epoch, epoch))
        signed = await sign_or_propose(at, [SignedRestart(restart=restart)], at.entrance.run.rules)
        if isinstance(signed, Outcome):
            first, *rest = signed.lines
            outcome.add(f"rollback to round {restart.round}: {first}", *rest, round=restart.round, **signed.fields)
            return outcome
        try:
            done = await deliver_rollback(found, *signed)
            return Outcome(done.fields | outcome.fields, outcome.lines + done.lines)
        except TapestryError as error:
            if not (tries_left and isinstance(error, GoneError)):  # rounds go on, and peers thin their checkpoints
                for line in outcome.lines:
                    error.add_note(f"in spite of this error, {line}")
                raise
    raise AssertionError("the last try returns or raises")


async def _lower_rate(at: Visit, rate: float, outcome: Outcome) -> int:
    """Hands the peers an amendment with this rate, or proposes it. Returns its epoch; 0 if there can be none."""
    from swarm.observer.steering import Steering

    steering = Steering(at.entrance, at.say)
    await steering.look()
    rules = steering.rules
    raised = rules.charter.training.inner_lr
    if at.key.peer_id not in rules.voters or steering.awaits_amendment or raised <= rate:
        return 0
    change = f"the learning rate goes back from {raised:g} to {rate:g}"
    amendment = proposal.next_epoch(rules, amend_charter(rules.charter, SetOptions(inner_lr=rate)), change)
    signed = await sign_or_propose(at, [amendment], rules)
    if isinstance(signed, Outcome):
        line = signed.fields["next"]
        outcome.add(f"{change} if other members sign that, best before the rollback: {line}", rate_next=line)
    else:
        await steering.deliver(signed)
        outcome.add(change)
    return amendment.amendment.epoch


async def deliver_rollback(found: "Rollback", document: bytes) -> Outcome:
    restart, head = restarts.decode(document).restart, found.head
    committed = await found.deliver(document)
    figures = found.figures([restart.round, head])
    lost_rounds, lost_tokens = head - restart.round, figures[head].tokens - figures[restart.round].tokens
    fields = {"committed": committed, "lost_rounds": lost_rounds, "lost_tokens": lost_tokens, "inner_lr": found.rate}
    lines = [
        f"the run went back to round {restart.round}, and has committed round {committed} on top of it",
        f"given up: {format_count(lost_rounds, 'round')} with {format_count(lost_tokens, 'token')}, and any after round {head}",
        "peers that are away follow when they return; bans and other amendments stay in force",
    ]
    if found.is_finishing:
        lines.append(
            "so does the finish: the run goes to its end again, unless you type `tapestry run finish --cancel`"
        )
    lower, then = "`tapestry run set INVITE --identity KEY --inner-lr X` lowers it", found.rate_in(restart.round)
    if found.rate > then:
        lines.append(f"warning: the raised learning rate of {found.rate:g} stays, and that round had {then:g}: {lower}")
    elif found.rate > (first := found.rate_in(0)):  # a raise may have come shortly before its damage showed
        lines.append(f"the learning rate had risen from {first:g} to {found.rate:g} before that round: {lower}")
    if silent := sorted(found.witnesses.difference(restart.witnesses, restart.peers)):
        lines.append(f"witnesses that did not answer, and vote no more: {', '.join(silent)}")
    return Outcome(restart_fields(restart) | {"voters": list(restart.peers), "lost_witnesses": silent} | fields, lines)
