"""How far a trainer can be sandboxed here. The launcher starts a program that does nothing, and reports its level."""

from collections.abc import Iterator

from peers.machine.accelerator import DeviceChoice
from peers.machine.discovery import find, start
from peers.machine.sandbox_level import probe_level, ranks_can_connect
from peers.tools.doctor.finding import Finding, good, note
from swarm.errors import DeviceError
from swarm.sandbox import landlock, levels


def check_trainer() -> Finding:
    """The isolation level that a trainer reaches here, found by a trial."""
    try:
        came = probe_level()
    except DeviceError as error:
        return note(
            "trainer", str(error), "open text trains without one; other text needs `tapestry join --sandbox none`"
        )
    return judge_level(came.isolation, came.detail)


def judge_level(level: str, detail: str) -> Finding:
    """The finding for a level of `swarm.sandbox.levels`."""
    if level == levels.CONFINED:
        return good("trainer", f"{level}: {detail}")
    enough = "open text" if level == levels.NONE else "all text whose policy demands no more"
    return note("trainer", f'only "{level}", which is enough for {enough}', levels.with_remedy(level, detail))


def check_accelerator_isolation(choice: DeviceChoice) -> Iterator[Finding]:
    """Notes if the accelerator, or the number of its devices, needs a lower level than this host gives."""
    try:
        device = find(choice)
    except DeviceError:  # the accelerator's own check reports this
        return
    if device.kind == "cpu":
        return
    started = start(device.kind, ())
    level = started.result.isolation
    consent = "open text goes down to that by itself; other text needs `tapestry join --sandbox none`"
    if started.refused is not None:
        found = f'{device.name} starts only at "{level}" ({started.refused.cause})'
        yield note("trainer's device", found, consent if level == levels.NONE else "")
    if device.count > 1 and not ranks_can_connect(level, (), has_driver=True):
        found = f'{device.count} devices train together only at "{levels.NONE}"'
        yield note("trainer's ranks", found, f"{consent}, and else trains on one device")


def check_node() -> Finding:
    """Whether the node can be kept from the data."""
    version = landlock.abi()
    if version >= landlock.MIN_ABI:
        return good("node", f"it and its daemon can be kept from the data (Landlock {version})")
    remedy = "use Linux 5.19 or later with landlock in the lsm= boot parameter"
    return note("node", "only its program keeps the node from the data: no Landlock here", remedy)
