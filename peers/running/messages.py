"""Puts a peer's events into words. `screen.py` decides which of them are shown.

`describe_event` gives the lines for the log. Each line has a style of the library rich. Unless the user asks for
details, a screen shows only those in yellow or red. The status line is in `activity.py`.

Events keep the names with which they were released. In them, an *island* is a network partition, an *audit* is a spot
check of a peer's updates, *electors* are voting peers, and *donors* are the peers that a download comes from.
"""

import math
from itertools import zip_longest
from pathlib import Path

from peers.running import pausing
from peers.terminal.figures import format_count, format_size
from swarm import events
from swarm.telemetry import warnings
from swarm.telemetry.scoreboard import describe_alarm
from swarm.telemetry.scores import describe_score
from swarm.text.names import shorten_peer_ids

_MAX_FRAGILE_VOTERS = 2
"""With this many voters or fewer, rounds stop if any one of them fails."""
MANY_SKIPPED = 10
"""This many skipped inner steps in a row are too many to be chance."""
_CROSSED_BORDERS = {"single": ", single updates crossed borders", "few": ", sums of two members crossed borders"}
"""The addition to a round's line if updates left their region without being hidden in a larger sum."""

StyledLine = tuple[str, str]
"""A text and its style."""


def describe_reachability(event: events.Reachable) -> StyledLine:
    """Return a line on whether other peers can dial this one."""
    where = f" at {event.host}" if event.host else ""
    match event.how:
        case "unknown":
            return f"reachable: unknown, no other machine has dialled TCP port {event.port} yet", "dim"
        case "behind NAT" if not event.port:
            return f"reachable: this machine only dials out{where}; it takes part, and other peers do the averaging", ""
        case "behind NAT":
            return (
                f"reachable: behind NAT or a firewall{where}; it takes part, and other peers do the averaging. To help "
                f"them, open TCP port {event.port} in router and firewall; --forward-port asks the router",
                "yellow",
            )
        case "through a proxy":
            return f"reachable: through the proxy {event.proxy}; it takes part, and other peers do the averaging", ""
        case _:
            return f"reachable: direct{where}, listening on TCP port {event.port}", ""


def describe_move(invite: str) -> str:
    """Return the line that gives the run's new invite."""
    return f"the run's server has moved, so its invite has changed. The new invite: {invite}"


def how_to_stop(state: Path | None) -> str:
    """Return the hint on stopping and pausing. `state` is None for a default state folder."""
    return f"Ctrl+C stops it; `{pausing.format_command('pause', state)}` frees the machine for a while"


def describe_event(event: events.AnyEvent) -> list[StyledLine]:
    """Return the lines that describe an event. Events that only change the status line have none."""
    match event:
        case events.NodeStarted():
            return _describe_start(event)
        case events.CharterReady():
            how = {
                "pinned": "",
                "remembered": " (the run this state folder remembers)",
                "first use": " (trusted on first use, remembered in the state folder from now on)",
            }[event.trust]
            return [(f"run {event.run_id}{how}", "")]
        case events.Reachable():
            return [describe_reachability(event)]
        case events.ServerMoved():
            return [(describe_move(event.invite), "bold yellow")]
        case events.StateReady():
            size = f", {event.bytes_received / 1e6:.1f} MB" if event.bytes_received else ""
            how = {"disk": "from disk", "replay": "replayed", "download": "downloaded"}[event.source]
            return [(f"Shared Base of round {event.round} verified ({how}{size}): {event.digest[:16]}", "")]
        case events.TrainerReady():
            return [(f"trainer isolation: {event.isolation} ({event.detail})", "")]
        case events.RoundCommitted():
            crossed = _CROSSED_BORDERS.get(event.crossed, "")
            peers = format_count(len(event.contributors), "peer")  # Servers and other auxiliary peers do not count.
            text = (
                f"round {event.round} committed by {peers}, {len(event.trained)} contributed, "
                f"{event.seconds:.1f} s, base {event.state_digest[:16]}{crossed}"
            )
            return [(text, "")]
        case events.RoundRejected():
            text = (
                f"round {event.round} rejected: of the members' votes, {event.rejecting:.3g} found the new base worse, "
                f"{event.accepting:.3g} did not, {event.silent} said nothing; the base stays {event.state_digest[:16]}"
            )
            return [(text, "yellow")]
        case events.RoundEmpty():
            return [(f"round {event.round} committed without updates, so the model is unchanged", "")]
        case events.VotersChanged(voters=(voter,)):
            return [(warnings.one_voter(voter), "yellow")]
        case events.VotersChanged():
            voters = ", ".join(map(short_id, event.voters))
            return [(f"from round {event.round} on, {len(event.voters)} peers vote: {voters}", "")]
        case events.HardwareFault():
            text = warnings.hardware_fault(event.peer, event.reason, event.round, event.is_repaired)
            return [(text, "yellow" if event.is_repaired else "red")]
        case events.OwnerRefused():
            return [(warnings.owner_refused(event.peer, event.reason, event.round), "bold red")]
        case events.OwnerBarred():
            return [(f"after round {event.round}: {warnings.owner_barred(event.peer)}", "yellow")]
        case events.AuditVerdict(has_passed=True):
            text = f"after round {event.round}: {short_id(event.peer)} has passed its spot checks, and counts in full"
            return [(text, "")]
        case events.AuditVerdict():
            return [(warnings.failed_spot_checks(event.peer), "bold red")]
        case events.TooSlow():
            return [(warnings.too_slow("this machine", event.step_s, event.limit_s), "bold yellow")]
        case events.HandOverBegan():
            text = (
                f"this peer hands its vote over before it leaves, for at most {event.limit_s:,.0f} s: a second Ctrl+C "
                "cuts that off"
            )
            return [(text, "yellow")]
        case events.LastSaveBegan():
            text = "this peer saves its checkpoint: a second Ctrl+C cuts that off, and slows the next start"
            return [(text, "yellow")]
        case events.BaseScored():
            return [(describe_score(event), "")]
        case events.LossJumped():
            return [(warnings.loss_jumped(event.good_round, event.good_loss, event.round, event.loss), "bold red")]
        case events.LossStalled():
            return [(warnings.loss_stalled(event.good_round, event.good_loss, event.round, event.loss), "bold red")]
        case events.FinalLoss():
            return _describe_final_loss(event)
        case events.LossRecovered():
            return [(f"the alarm is over: at round {event.round} the held-out loss is usual again", "yellow")]
        case events.MemberScoreWorsened():
            return [(describe_alarm(event), "bold red")]
        case events.MemberScoreRecovered():
            return [(f"the alarm about the scores of {event.member} is over", "yellow")]
        case events.ScoreWithheld():
            return [(f"the score {event.name!r} stays on this machine: {event.reason}", "yellow")]
        case events.TokensLimited():
            text = (
                f"rounds keep claiming far more tokens than planned: round {event.round} claimed "
                f"{event.claimed_tokens:,}, and the learning rate's schedule counted {event.counted_tokens:,}. "
                "If the swarm really is this fast, the decay will come late unless you raise the plan with "
                "`tapestry run set --round-tokens N`. Otherwise a peer makes false claims"
            )
            return [(text, "bold red")]
        case events.QuorumMissing():
            text = (
                f"round {event.round}: {event.present:.3g} of {event.electors} votes are here (members count, not "
                f"peers), more than {event.needed:g} are needed; rounds pause until enough of these are back: "
                f"{', '.join(event.missing)}. "
                "If this machine was off, the run may have finished meanwhile: ask the others for its final-model"
            )
            return [(text, "yellow")]
        case events.FirstCounted():
            return [(_format_startup_times(event), "")]
        case events.IslandBegan():
            return _describe_partition(event)
        case events.IslandEnded():
            times = "once" if event.updates == 1 else f"{event.updates} times"
            work = f"; this peer trained on {times} meanwhile" if event.updates else ""
            return [(f"no longer cut off, at round {event.round}{work}", "")]
        case events.Restarted():
            part = "this peer votes" if event.is_elector else "this peer does not vote until it was in a round"
            text = (
                f"the founders restarted the run (term {event.term}) after round {event.round}: {event.voters} voters, "
                f"{part}"
            )
            return [(text, "bold")]
        case events.RolledBack():
            return [(_describe_rollback(event), "bold yellow")]
        case events.CheckpointBudget():
            return [_describe_checkpoint_budget(event)]
        case events.CheckpointsGivenUp():
            checkpoints = format_count(len(event.rounds), "older checkpoint")
            text = (
                f"the disk is nearly full: {checkpoints} given up, the oldest of "
                f"round {event.rounds[0]}. This peer has {event.left} left for rollbacks: make room"
            )
            return [(text, "yellow")]
        case events.RestartRefused():
            return [(f"the founders' restart of term {event.term} cannot be followed here: {event.reason}", "red")]
        case events.DocumentTaken():
            return [(f"{event.kind}: {event.told}", "")]
        case events.DocumentRefused():
            return [(f"a governance document is refused ({event.code}): {event.reason}", "yellow")]
        case events.MembersEquivocated():
            signers = ", ".join(event.signers) or "members whose first signatures are not at hand"
            return [(f"{event.reason}; {signers} signed both", "bold red")]
        case events.RulesInForce():
            revoked = f"{event.revocations} revocations" if event.revocations else "nothing revoked"
            return [(f"from round {event.round} on: charter of epoch {event.epoch}, {revoked}", "bold")]
        case events.RunFinishing(last_round=0):
            return [("the run continues: its members have called the end off", "bold yellow")]
        case events.RunFinishing():
            text = f"the run finishes with round {event.last_round}, and its peers then export the model"
            return [(text, "bold yellow")]
        case events.RunEnded():
            return [(f"round {event.round}: {event.reason}", "bold yellow")]
        case events.ChainSwitched():
            text = f"this peer now follows {event.reason}, at round {event.to_round}"
            if event.rounds_lost:
                return [(f"{text}: its rounds {event.fork_round + 1} to {event.from_round} are given up", "yellow")]
            return [(text, "")]
        case events.ChainsApart():
            return [(event.reason, "red")]
        case events.RunHalted():
            return [(warnings.halted(event.round, event.reason, event.evidence), "bold red")]
        case events.HaltEnded():
            return [(f"this peer is no longer halted: {event.reason}", "bold yellow")]
        case events.EvidenceKept():
            return [(warnings.evidence_kept(event.reason, event.evidence), "bold red")]
        case events.PrivacySpent():
            text = (
                f"round {event.round}: epsilon {event.epsilon:.3g} of {event.budget:g} spent for every {event.unit} "
                f"(delta {event.delta:g}, {event.steps:,} steps)"
            )
            return [(text, "dim")]
        case events.PrivacyBudgetSpent():
            text = (
                f"the privacy budget is spent (epsilon {event.epsilon:.4g} of {event.budget:g}): from round "
                f"{event.round} on this peer trains no more and receives what the others make"
            )
            return [(text, "bold yellow")]
        case events.UpdateDenied(code="privacy_budget_spent"):
            return []  # PrivacyBudgetSpent has reported it
        case events.UpdateDenied():
            return [(f"the gate kept this round's update here: {event.reason}", "yellow")]
        case events.UpdateLate():
            fate = "go into the next round" if event.kept else "are dropped"
            text = f"round {event.round}: an update of {event.tokens:,} tokens is late ({event.reason}): they {fate}"
            return [(text, "yellow")]
        case events.TrainerSetUp():
            micro_batches = math.ceil(event.batch / event.micro_batch)
            steps = f"batches of {event.batch} as {micro_batches} x {event.micro_batch}"
            memory = f"{event.name}, {event.memory_bytes / 2**30:.1f} GiB"
            return [(f"trains on {event.device} ({memory}) in {event.precision}, {steps}: {event.reason}", "")]
        case events.StepsSkipped():
            return [_describe_skipped_steps(event)]
        case events.PeerLost(role="expected"):
            return [(f"round {event.round}: without {short_id(event.peer)}: {event.reason}", "dim")]
        case events.PeerLost():
            reason = shorten_peer_ids(event.reason)
            return [(f"round {event.round}: lost {short_id(event.peer)} as {event.role}: {reason}", "dim")]
        case events.RoundAborted():
            return [(f"round {event.round}, attempt {event.attempt}: {shorten_peer_ids(event.reason)}", "dim")]
        case events.CaughtUp():
            return [(f"caught up from round {event.from_round} to {event.to_round}", "")]
        case events.ClockWrong():
            return [(_format_clock_warning(event), "yellow")]
        case events.CheckpointFailed():
            kept = f"that of round {event.newest} stays"
            return [(f"the checkpoint of round {event.round} was not saved, {kept}: {event.reason}", "yellow")]
        case events.LedgerGapRecorded():
            text = (
                f"this state folder is an older copy, such as a backup: its ledger lacks {event.description}. The gap "
                "is on record, and the peer continues. Keep any newer copy as evidence, but never start it. If you "
                "have withdrawn data since the backup, withdraw it again"
            )
            return [(text, "yellow")]
        case events.LedgerGapDeclared():
            text = (
                f"{short_id(event.peer)} reports a gap in its ledger, as after a restore from a backup: entries "
                f"{event.kept_entries} to {event.known_entries} are lost, and its audits will say so"
            )
            return [(text, "yellow")]
        case events.LedgerForked():
            text = (
                f"the ledger of {short_id(event.peer)} is not the one it signed ({event.reason}): both heads are kept"
            )
            return [(text, "bold red")]
        case events.FrameRefused():
            return [(f"refused a frame of {short_id(event.peer)}: {event.reason}", "yellow")]
        case events.ShardReady():
            size = f"{event.bytes / 1e6:,.1f} MB in {event.seconds:.1f} s"
            return [(f"text to train on is here: shard {event.shard} of {event.corpus}, {size}", "dim")]
        case events.TextSupply(cause=""):
            return [(f"this peer no longer repeats text of corpus {event.corpus}", "yellow")]
        case events.TextSupply():
            return [(f"this peer repeats text of corpus {event.corpus}, because {event.cause}", "bold yellow")]
        case events.Note():
            return [(event.text, "yellow" if event.is_warning else "dim")]
        case events.NodeStopped():
            return [(f"saved {event.saved}", "")]
        case _:
            return []


def short_id(peer: str) -> str:
    """Return the end of a peer id, by which messages name the peer."""
    return f"…{peer[-8:]}"


def replace_own_id(peer: str | None, text: str) -> str:
    """Replace a peer's id with "this machine" for its own screen, because few people know their peer id."""
    return text if peer is None else text.replace(short_id(peer), "this machine")


def _describe_final_loss(event: events.FinalLoss) -> list[StyledLine]:
    whose = "the final model's" if event.is_final else "no trainer has scored the final model; the last"
    lines = [(f"{whose} held-out loss is {event.loss:.3f}, after round {event.round}", "bold yellow")]
    if not event.is_final:
        lines.append((warnings.HOW_TO_SCORE, "yellow"))
    if event.better:
        lines.append((warnings.earlier_was_better(*event.better), "bold red"))
    return lines


def _describe_rollback(event: events.RolledBack) -> str:
    names = [name or f"founder {short_id(key)}" for key, name in zip_longest(event.founders, event.members)]
    founders = " and ".join(sorted(names))
    text = f"the run went back to round {event.round}, on the order of {founders}: all later rounds are given up"
    if not event.is_retraining:
        return text
    return (
        f"{text}. It retrains without the withdrawn data. If this state folder has a final-model, this peer replaces "
        "and deletes it when the run finishes again"
    )


def _describe_checkpoint_budget(event: events.CheckpointBudget) -> StyledLine:
    budget = f"keeps up to {format_count(event.checkpoints, 'older checkpoint')} in {format_size(event.bytes)}"
    if event.days:
        hours = format_count(event.hours, "hour")
        days = format_count(event.days, "day")
        return f"{budget} for rollbacks: hourly ones for {hours}, daily ones for {days}", ""
    remedy = f"Each takes {format_size(event.checkpoint_bytes)}: give more with --checkpoint-disk"
    return f"{budget}, so a rollback may reach back less than a day. {remedy}", "yellow"


def _describe_skipped_steps(event: events.StepsSkipped) -> StyledLine:
    """Return a line on the skipped steps, with a remedy if there are too many to be chance."""
    if event.in_a_row < MANY_SKIPPED:
        return f"{event.steps} inner steps left out so far: their loss or gradient was no finite number", "yellow"
    text = (
        f"{event.in_a_row} inner steps in a row had a loss or gradient that is no finite number, so nothing is learnt "
        "here: start this peer again, on a GPU with --precision fp32; if that does not help, the charter's inner_lr is "
        "too high for this model, or the device is broken (try --device cpu)"
    )
    return text, "bold yellow"


def _describe_partition(event: events.IslandBegan) -> list[StyledLine]:
    """Return lines on the missing voters, what the peer does meanwhile, and the remedy if they never come back."""
    work = "it trains on locally until then" if event.trains else "it waits until then"
    situation = (
        f"cut off: peers with {event.present:.3g} votes answer (members count, not peers) and more than "
        f"{event.needed:g} are needed, so nothing is committed here; "
        f"{work}. Missing: {', '.join(event.missing)}"
    )
    remedy = (
        "If they are gone for good, the founder types `tapestry run recover INVITE --identity KEY`. Where several "
        "founders must sign, the others type `tapestry run sign`"
    )
    return [(situation, "yellow"), (remedy, "yellow")]


def _describe_start(event: events.NodeStarted) -> list[StyledLine]:
    """Return lines that introduce the peer, and warn of the run's weak points."""
    lines = [(f"peer {event.peer} of {event.member}, region {event.region}", "")]
    if event.address:  # a peer that cannot be dialled has none
        lines.append((f"join through this peer: {event.address}", "bold"))

    if event.admission == "open":
        lines.append(("open run: anyone may take part, passports are self-signed", "yellow"))
    elif event.admission == "mixed":
        text = "mixed run: anyone may take part, as one member together; members' peers have passports"
        lines.append((text, "yellow"))
    if event.min_contributors == 1:
        lines.append(("single updates may cross borders in this run, as its charter lets them", "yellow"))

    voters = event.electors + event.witnesses
    if voters <= _MAX_FRAGILE_VOTERS:
        dependence = "1 voter: rounds need it" if voters == 1 else f"{voters} voters: rounds need both"
        text = f"the run began with {dependence} until others have joined; of three, any one may fail"
        lines.append((text, "yellow"))
    return lines


def _format_startup_times(event: events.FirstCounted) -> str:
    """Return the time until the first counted contribution, split into its parts."""
    trainer = f", the trainer's beside it {event.trainer_imports_s:.1f}" if event.trainer_imports_s else ""
    return (
        f"first contribution counted in round {event.round}, {event.seconds:.1f} s after the start: imports "
        f"{event.imports_s:.1f}{trainer}; daemon {event.daemon_s:.1f}, charter {event.charter_s:.1f}, DHT "
        f"{event.directory_s:.1f}, state {event.state_s:.1f}, first inner steps {event.steps_s:.1f}, round "
        f"{event.round_s:.1f}"
    )


def _format_clock_warning(event: events.ClockWrong) -> str:
    whose = f"the median of {event.peers} peers'" if event.peers > 1 else "the one peer's that was asked"
    return (
        f"{warnings.clock_error(event.ahead_s, whose)}: {warnings.SET_CLOCK}; until then peers may not find each "
        "other, and passports look expired or not yet valid"
    )
