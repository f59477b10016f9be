"""Builds the warnings that a peer's screen, `tapestry watch` and the dashboard have in common.

In the names of functions, an *owner* is the peer that averages a chunk of the model. In the messages, "its owner" is
the person who runs the machine.
"""

import sys
from collections.abc import Sequence

_MAX_NAMED = 8
HOW_TO_SCORE = "`tapestry eval INVITE --text DIR` scores it on text of your own"
ALARM = "alarm:"
"""The prefix of a warning that screens show in red."""
RUN_RESTS = "the run rests, because it has trained on its planned tokens"
TRAINS_PAST_PLAN = "the run has trained on its planned tokens. This peer continues, while others may rest"
HOW_TO_END_REST = "Its founders end it with `tapestry run finish`, or plan more with `tapestry run set --tokens N`"
CLOCK_AGREES = "this machine's clock agrees with the others' again"
SET_CLOCK = (
    'set it (with "Sync now" in the settings for date and time)'
    if sys.platform == "win32"
    else "set it (with NTP: `timedatectl set-ntp true`)"
)


def clock_error(ahead_s: float, whose: str = "other peers'") -> str:
    """Say by how much this machine's clock is ahead of other clocks, or if `ahead_s` is negative, behind them."""
    minutes = abs(ahead_s) / 60
    error = f"{minutes:.1f} minutes" if minutes < 90 else f"{minutes / 60:,.1f} hours"
    direction = "ahead of" if ahead_s > 0 else "behind"
    return f"this machine's clock is {error} {direction} {whose}"


def one_voter(peer: str) -> str:
    """Warn that the run depends on a single voter."""
    return (
        f"only one peer votes, …{peer[-8:]}: if it goes offline, the run pauses until it returns. Three vote once "
        "three take part and two can be dialled; in a public run, only admitted peers count"
    )


def hardware_fault(peer: str, reason: str, round_number: int, is_repaired: bool) -> str:
    """Warn that a peer's hardware has corrupted its state."""
    outcome = "it has repaired its copy of the model" if is_repaired else "its owner should test its memory"
    return f"round {round_number}: faulty hardware at …{peer[-8:]} ({reason}): {outcome}"


def loss_jumped(good_round: int, good_loss: float, round_number: int, loss: float) -> str:
    """Raise the alarm that the held-out loss has jumped since `good_round`."""
    return (
        f"{ALARM} the held-out loss has jumped from {good_loss:.2f} in round {good_round} to {loss:.2f} in round "
        f"{round_number}. The founder can go back: `tapestry run rollback INVITE --identity KEY --before "
        f"{good_round + 1}`"
    )


def loss_stalled(good_round: int, good_loss: float, round_number: int, loss: float) -> str:
    """Raise the alarm that the held-out loss has not fallen since `good_round`."""
    return (
        f"{ALARM} the held-out loss has stopped falling: {good_loss:.3f} in round {good_round}, {loss:.3f} in round "
        f"{round_number}. The founder can lower the rate or add text (`tapestry run set`), go back, or finish the run"
    )


def halted(round_number: int, reason: str, evidence: str) -> str:
    """Raise the alarm that a peer has halted, and say how the run can continue."""
    return (
        f"{ALARM} halted: {reason}. Restarting the peer changes nothing. Send the file evidence/{evidence} in its "
        "state folder to the founders, who can check it with `tapestry audit evidence FILE`. They continue the run "
        f"with `tapestry run rollback INVITE --identity KEY --before {round_number}`, or if no peer has that round, "
        "with `tapestry run recover INVITE --identity KEY`. To take part again without them, move that file away"
    )


def peers_halted(peers: int, voters: int) -> str:
    """Warn an observer of halted peers. Anybody can claim to be one, so only voters raise an alarm."""
    prefix = f"{ALARM} " if voters else ""
    return (
        f"{prefix}peers that say they have halted with evidence of a fault: {peers}, of which {voters} vote. "
        "On their machines, `tapestry audit evidence STATE` shows who did what. The founders can continue the run with "
        "`tapestry run rollback` or `tapestry run recover`"
    )


def evidence_kept(reason: str, evidence: str) -> str:
    """Warn of a proven fault that does not halt the peer."""
    return (
        f"{reason}. The peer continues. Send the file evidence/{evidence} in its state folder to the founders, who can "
        "check it with `tapestry audit evidence FILE`"
    )


def earlier_was_better(round_number: int, loss: float) -> str:
    """Warn that an earlier round had a lower held-out loss."""
    return (
        f"warning: the model of round {round_number} was better, with a held-out loss of {loss:.3f}. "
        "`tapestry run rollback INVITE --identity KEY` lists the rounds that the founder can still go back to"
    )


def owner_refused(peer: str, reason: str, round_number: int) -> str:
    """Warn that this peer has refused a mean from a chunk's owner."""
    return (
        f"round {round_number}: refused a wrong mean of …{peer[-8:]} ({reason}). Its owner should test its memory and "
        f"processor. {_ban([peer])}"
    )


def owner_barred(peer: str) -> str:
    """Warn that a peer is barred from owning chunks."""
    return f"…{peer[-8:]} has signed a wrong mean, and owns no chunks for now if another peer can. {_ban([peer])}"


def failed_spot_checks(peer: str) -> str:
    """Raise the alarm that a peer's updates have failed their spot checks."""
    return (
        f"{ALARM} …{peer[-8:]} has failed its spot checks: its updates do not come from the text that it claims. "
        "It has no weight, vote or credit until it passes again. Its owner should run `tapestry doctor`. "
        f"{_ban([peer])}"
    )


def cannot_replace(peer: str) -> str:
    """Warn that a faulty owner has no possible successor."""
    return (
        f"no other peer can average in place of …{peer[-8:]}, whose means were wrong. Rounds may stand still until it "
        "is repaired, or until another peer opens its port"
    )


def withholds_inputs(owner: str, rounds: int) -> str:
    """Warn that an owner has repeatedly not shown the inputs of a mean that this voter wanted to recompute."""
    return (
        f"…{owner[-8:]} has again not shown how it computed a mean, so this peer asks that it average nothing for "
        f"{rounds} rounds. Its connection is unreliable, or it hides a forgery"
    )


def misstated(owner: str) -> str:
    """Warn that an owner's signed figures do not match the update that this peer sent to it."""
    return (
        f"…{owner[-8:]} has averaged another update than this peer has sent: one of the two machines computes wrongly. "
        "It is replaced if most peers find the same. If this warning names several peers, test this machine's memory"
    )


def scaled_down(round_number: int, scaled: int, chunks: int) -> str:
    """Warn that many of a round's means exceeded the limit on their norm."""
    return (
        f"round {round_number}: {scaled} of {chunks} means were scaled down to their limit. Most updates are far "
        "longer than recent ones, or than the charter's inner_lr allows: watch the held-out loss"
    )


def useless_updates(round_number: int, peers: Sequence[str], contributors: int) -> str:
    """Warn that the updates of some peers have not counted in two rounds in a row."""
    return (
        f"round {round_number}: the updates of {len(peers)} of {contributors} peers were empty, late or left out as "
        f"broken, as in the round before. If that continues, check those machines. {_ban(peers[:_MAX_NAMED])}"
    )


def _ban(peers: Sequence[str]) -> str:
    """Return the sentence with the command that bans these peers."""
    whom = "it" if len(peers) == 1 else "them"
    return f"The founder can remove {whom}: `tapestry run ban INVITE --identity KEY {' '.join(peers)}`"


def too_slow(machine: str, step_s: float, limit_s: float) -> str:
    """Warn that a machine's steps take too long to count in any round."""
    return (
        f"{machine} is too slow to help with training: a step takes {step_s:,.1f} s, and counts only within "
        f"{limit_s:,.1f} s. It slows nobody. It needs a faster GPU, or can help by `tapestry join --no-trainer`"
    )
