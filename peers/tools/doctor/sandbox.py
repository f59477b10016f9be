"""The checks of `tapestry doctor` on how well this machine can sandbox a trainer and a node.

An *isolation level* says how well a process is cut off from the network and from files (`swarm.sandbox.levels`). The
trainer's level is found by a trial, in which the sandbox's launcher starts a program that does nothing.
"""

from collections.abc import Iterator

from peers.machine.accelerator import DeviceChoice
from peers.machine.discovery import find, try_start
from peers.machine.sandbox_level import probe_level, ranks_can_connect
from peers.tools.doctor.finding import Finding, good, note
from swarm.errors import DeviceError
from swarm.sandbox import landlock, levels


def check_trainer() -> Finding:
    """Report the isolation level that a trainer reaches on this machine."""
    try:
        result = probe_level()
    except DeviceError as error:
        remedy = "open text trains without one; other text needs `tapestry join --sandbox none`"
        return note("trainer", str(error), remedy)
    return judge_level(result.isolation, result.detail)


def judge_level(level: str, detail: str) -> Finding:
    """Return the finding for a level of `swarm.sandbox.levels`."""
    if level == levels.CONFINED:
        return good("trainer", f"{level}: {detail}")
    allowed_text = "open text" if level == levels.NONE else "all text whose policy demands no more"
    return note("trainer", f'only "{level}", which is enough for {allowed_text}', levels.with_remedy(level, detail))


def check_accelerator_isolation(choice: DeviceChoice) -> Iterator[Finding]:
    """Yield notes if the accelerator, or the use of several devices, needs a lower level than the host could give."""
    try:
        device = find(choice)
    except DeviceError:  # the accelerator's own check reports this
        return
    if device.kind == "cpu":
        return

    started = try_start(device.kind, ())
    level = started.result.isolation
    remedy = "open text goes down to that by itself; other text needs `tapestry join --sandbox none`"
    if started.refused is not None:
        problem = f'{device.name} starts only at "{level}" ({started.refused.cause})'
        yield note("trainer's device", problem, remedy if level == levels.NONE else "")
    if device.count > 1 and not ranks_can_connect(level, (), has_driver=True):
        problem = f'{device.count} devices train together only at "{levels.NONE}"'
        yield note("trainer's ranks", problem, f"{remedy}, and else trains on one device")


def check_node() -> Finding:
    """Check that the kernel can keep the node, which has the network, from reading the data."""
    version = landlock.abi()
    if version >= landlock.MIN_ABI:
        return good("node", f"it and its daemon can be kept from the data (Landlock {version})")
    remedy = "use Linux 5.19 or later with landlock in the lsm= boot parameter"
    return note("node", "only its program keeps the node from the data: no Landlock here", remedy)
