"""`tapestry doctor`: checks whether this machine is ready to take part, and names remedies."""

from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from peers.cli.output import FAILED, JsonFlag


def doctor(
    join: Annotated[
        list[str] | None,
        typer.Option(help="Invite or multiaddr to ask about the way in, NAT and the clock. Repeatable."),
    ] = None,
    listen: Annotated[
        list[str] | None, typer.Option(help="Multiaddr the peer will listen on; any free TCP port if left out.")
    ] = None,
    state: Annotated[Path | None, typer.Option(help="State folder the peer will use.")] = None,
    charter: Annotated[Path | None, typer.Option(help="Charter of a run: says what it needs of this machine.")] = None,
    link: Annotated[
        float | None,
        typer.Option(metavar="MBIT/S", min=0.1, help="What this machine's link carries, for a run's needs."),
    ] = None,
    device: Annotated[Literal["auto", "cpu", "cuda", "mps", "xpu"], typer.Option(help="The peer's device.")] = "auto",
    checkpoints: Annotated[int, typer.Option(min=1, help="With --charter: checkpoints that the peer keeps.")] = 2,
    json: JsonFlag = False,
) -> None:
    """Check this machine: libraries, memory, disk, accelerator, sandbox, ports, and with --join, NAT and clock.

    Takes no part in anything and leaves nothing behind. Exit status 1 if something stands in the way.
    """
    import msgspec
    from rich.console import Console

    from peers.doctor import machine, network, sandbox
    from peers.doctor.days import USUAL_OTHERS, days
    from peers.doctor.finding import Finding, Verdict
    from peers.doctor.needs import needs
    from peers.doctor.ports import ports
    from swarm.charter import files
    from swarm.net.addresses import parse_join_address, parse_listen_address
    from swarm.net.invite import ways_in
    from swarm.node.config import ANY_PORT
    from swarm.node.paths import default_state

    joins = [parse_join_address(text) for text in ways_in(join or ()).addresses]
    listens = [parse_listen_address(text) for text in listen or ANY_PORT]
    folder = state or default_state()
    needed, of_run = (None, []) if charter is None else needs(charter, folder, link, device, checkpoints)
    link_bps = None if link is None else 1e6 * link
    if charter is not None and not joins:
        of_run += days(files.read(charter).charter, USUAL_OTHERS, link_bps)
    console = Console(stderr=json, highlight=False, soft_wrap=True)
    found: list[Finding] = []

    def say(finding: Finding) -> None:
        found.append(finding)
        sign = {Verdict.GOOD: "[green]ok   [/green]", Verdict.NOTE: "[yellow]note [/yellow]"}
        console.print(sign.get(finding.verdict, "[red]wrong[/red]"), end=" ")
        console.print(f"{finding.check}: {finding.found}", markup=False)
        if finding.remedy:
            console.print(f"      {finding.remedy}", markup=False, style="dim")

    for finding in machine.all_findings(folder, device):
        say(finding)
    for finding in of_run:
        say(finding)
    for finding in (sandbox.trainer(), *sandbox.lowered(device), sandbox.node()):
        say(finding)
    say(ports(listens))
    if found[-1].verdict is not Verdict.WRONG:
        network.run(listens, joins, say, link_bps)
    is_ready = all(finding.verdict is not Verdict.WRONG for finding in found)
    if json:
        document: dict[str, Any] = {"ready": is_ready, "findings": found}
        if needed is not None:
            document["needs"] = needed
        typer.echo(msgspec.json.encode(document).decode())
    else:
        console.print("ready to take part" if is_ready else "not ready: mend what is marked wrong", style="bold")
    if not is_ready:
        raise typer.Exit(FAILED)
