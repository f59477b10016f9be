"""The warnings that a peer's screen, `tapestry watch` and the dashboard have in common."""

from swarm import events


def one_voter(peer: str) -> str:
    return (
        f"the run hangs on its one voter, …{peer[-8:]}: rounds pause while that machine is off. Three peers vote as "
        "soon as three take part and two of them can be dialled"
    )


def hardware_fault(event: events.HardwareFault) -> str:
    outcome = "it has repaired its copy of the model" if event.is_repaired else "its owner should test its memory"
    return f"round {event.round}: faulty hardware at …{event.peer[-8:]} ({event.reason}): {outcome}"


def too_slow(event: events.TooSlow, machine: str) -> str:
    return (
        f"{machine} is too slow to help with training: a step takes {event.step_s:,.1f} s, and counts only within "
        f"{event.limit_s:,.1f} s. It slows nobody. It needs a faster --device, or can help with --no-trainer"
    )
