"""The warnings that a peer's screen, `tapestry watch` and the dashboard have in common."""

ALARM = "alarm:"
"""Begins a warning that screens show in red."""
CLOCK_AGREES = "this machine's clock agrees with the others' again"
SET_CLOCK = "set it (with NTP: `timedatectl set-ntp true`)"


def clock_error(ahead_s: float, whose: str = "other peers'") -> str:
    minutes = abs(ahead_s) / 60
    error = f"{minutes:.1f} minutes" if minutes < 90 else f"{minutes / 60:,.1f} hours"
    return f"this machine's clock is {error} {'ahead of' if ahead_s > 0 else 'behind'} {whose}"


def one_voter(peer: str) -> str:
    return (
        f"the run hangs on its one voter, …{peer[-8:]}: rounds pause while that machine is off. Three peers vote as "
        "soon as three take part and two of them can be dialled"
    )


def hardware_fault(peer: str, reason: str, round_number: int, is_repaired: bool) -> str:
    outcome = "it has repaired its copy of the model" if is_repaired else "its owner should test its memory"
    return f"round {round_number}: faulty hardware at …{peer[-8:]} ({reason}): {outcome}"


def loss_jumped(good_round: int, good_loss: float, round_number: int, loss: float) -> str:
    return (
        f"{ALARM} the held-out loss has jumped from {good_loss:.2f} in round {good_round} to {loss:.2f} in round "
        f"{round_number}. The founder can go back: `tapestry run rollback INVITE --identity KEY --before "
        f"{good_round + 1}`"
    )


def too_slow(machine: str, step_s: float, limit_s: float) -> str:
    return (
        f"{machine} is too slow to help with training: a step takes {step_s:,.1f} s, and counts only within "
        f"{limit_s:,.1f} s. It slows nobody. It needs a faster GPU, or can help by `tapestry join --no-trainer`"
    )
