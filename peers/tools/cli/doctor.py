"""`tapestry doctor`: checks whether this machine is ready to take part, and names remedies."""

from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import typer

from peers.cli.arguments import read_compact_json
from peers.cli.output import FAILED, JsonFlag, print_message
from peers.running.options import memory_limit_bytes
from swarm.charter import files
from swarm.errors import UsageError
from swarm.node.lifecycle.paths import default_state

_MAX_GPU_GB = 1e4


def doctor(
    join: Annotated[
        list[str] | None,
        typer.Option(
            description="Invite, multiaddr or HOST[:PORT] to ask about the way in, NAT and the clock. Repeatable."
        ),
    ] = None,
    listen: Annotated[
        list[str] | None, typer.Option(description="Multiaddr the peer will listen on; any free TCP port if left out.")
    ] = None,
    state: Annotated[Path | None, typer.Option(description="State folder the peer will use.")] = None,
    charter: Annotated[
        Path | None, typer.Option(description="Charter of a run: says what it needs of this machine.")
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            description="A transformers config.json, or its folder: says what a run of that model "
            "needs, at 2,048 tokens.",
        ),
    ] = None,
    inner_optimizer: Annotated[
        Literal["adamw", "muon"] | None,
        typer.Option(
            description="The optimizer of such a run. By default AdamW, which open weights get, and which needs more."
        ),
    ] = None,
    is_gateway: Annotated[
        bool,
        typer.Option("--gateway", description="With --config or --charter: judge the machine as a cluster's gateway."),
    ] = False,
    gpu_gb: Annotated[
        float | None,
        typer.Option(
            metavar="GB", description="Ask about another machine, with such a GPU; 0 for none. Needs --memory-gb."
        ),
    ] = None,
    memory_gb: Annotated[
        float | None, typer.Option(metavar="GB", description="The most memory that the peer may take.")
    ] = None,
    link: Annotated[
        float | None,
        typer.Option(
            "--link-mbit", metavar="MBIT/S", ge=0.1, description="What this machine's link carries, for a run's needs."
        ),
    ] = None,
    device: Annotated[
        Literal["auto", "cpu", "cuda", "mps", "xpu"], typer.Option(description="The peer's device.")
    ] = "auto",
    checkpoints: Annotated[int, typer.Option(ge=1, description="With --charter: checkpoints that the peer keeps.")] = 2,
    json: JsonFlag = False,
) -> None:
    """Check this machine: libraries, memory, disk, accelerator, sandbox, ports, and with --join, NAT and clock.

    Says the largest model that it trains in each mode. With --gpu-gb it only predicts, for the machine described.
    With --config it also predicts a cluster's gateway, which decides the verdict only with --gateway.
    Takes no part in anything and leaves nothing behind. Exit status 1 if something stands in the way.
    """
    granted_bytes = memory_limit_bytes(memory_gb)
    if charter is not None and (config is not None or inner_optimizer is not None):
        raise UsageError("--charter has its own model and optimizer: leave out --config and --inner-optimizer")
    if is_gateway and charter is None and config is None:
        raise UsageError("--gateway judges this machine for a model: give --config or --charter")
    if gpu_gb is not None:
        has_local_options = bool(join or listen or state) or device != "auto"
        _check_other_machine(gpu_gb, memory_gb, has_local_options=has_local_options)

    from peers.founding.default_model import planned_llama_runs, planned_run_for_config
    from peers.machine.fit import hypothetical_peer
    from peers.tools.doctor import gateway, machine, needs, network, sandbox, windows
    from peers.tools.doctor.finding import Verdict, good
    from peers.tools.doctor.report import Report
    from swarm.net.addresses import parse_join_address
    from swarm.node.discovery.network import listen_addresses
    from swarm.node.lifecycle.config import ANY_PORT
    from swarm.platform import desktop

    joins = [parse_join_address(text) for text in _addresses_to_check(join or [])]
    listens = listen_addresses(listen or ANY_PORT)
    link_bps = None if link is None else 1e6 * link
    optimizer = inner_optimizer or "adamw"
    folder = state or default_state()
    is_here = gpu_gb is None  # `--gpu-gb` describes another machine

    # Describe the machine, and the run if there is one.
    if is_gateway:
        device = "cpu"  # The cluster's job trains, so a faulty GPU on this host is no obstacle.
    if gpu_gb is None:
        planned = needs.plan_here(folder, device, granted_bytes)
    else:
        planned = hypothetical_peer(gpu_gb, memory_gb or 0)
    planned = needs.with_options(planned, link_bps, checkpoints)
    run = None
    gateway_needs = None
    if charter is not None:
        run = files.read(charter).charter
    if config is not None:
        config_path = config / "config.json" if config.is_dir() else config
        run = planned_run_for_config(read_compact_json(config_path, "--config"), optimizer)
        gateway_needs = gateway.predict_needs(run, link_bps, checkpoints, is_here=is_here)

    # Predict what the run needs, or else which runs would fit.
    if run is None:
        predictions = needs.memory_modes(planned_llama_runs(optimizer), planned)
    elif is_gateway:
        planned = gateway.as_gateway(planned)
        if config is not None:
            run = gateway.cluster_run_for(run, link_bps)
        predictions = needs.run_findings(run, planned)
    else:
        predictions = needs.run_findings(run, planned)
        if config is not None:
            predictions.insert(0, good("model", needs.describe_run(run)))
        if not joins:  # otherwise the network check predicts the day, from the run's real peers
            predictions += needs.daily_findings(run, needs.ASSUMED_PEERS, planned.setup, link_bps)
    if gateway_needs is not None:
        predictions += gateway_needs.findings()

    # Run the checks, which are possible only on this machine, and print each finding as it comes.
    report = Report(on_stderr=json)
    predict_day = partial(needs.daily_findings, setup=planned.setup, link_bps=link_bps)
    if is_here and desktop.IS_WINDOWS:  # It has neither a sandbox nor a port to check.
        report.add(*machine.all_findings(folder, device), *predictions)
        network.check_network(listens, joins, report.add, predict_day)
        if not report.is_ready:
            report.add(*windows.check_firewall(joins))
    elif is_here:
        report.add(*machine.all_findings(folder, device), *predictions)
        if not is_gateway:  # A cluster's job has no sandbox.
            report.add(sandbox.check_trainer(), *sandbox.check_accelerator_isolation(device))
        report.add(sandbox.check_node())
        ports = machine.check_ports(listens)
        report.add(ports)
        if ports.verdict is not Verdict.WRONG:
            network.check_network(listens, joins, report.add, predict_day)
    else:
        report.add(*predictions)

    if json:
        document = report.for_json()
        if run is not None:
            document |= needs.document_of(run, planned)
        if gateway_needs is not None:
            document["gateway"] = gateway_needs
        typer.echo(msgspec.json.encode(document).decode())
    elif is_here and report.is_ready:
        report.conclude("ready to take part")
    elif is_here:
        hint = "; --gateway judges a cluster's gateway instead" if config and not is_gateway else ""
        report.conclude(f"not ready: mend what is marked wrong{hint}")
    elif run is not None:
        verdict = "fits" if report.is_ready else "does not fit"
        role = "as a cluster's gateway" if is_gateway else "with the built-in trainer"
        report.conclude(f"predicted: the run {verdict} such a machine, {role}")
    if not report.is_ready:
        raise typer.Exit(FAILED)


def _check_other_machine(gpu_gb: float, memory_gb: float | None, *, has_local_options: bool) -> None:
    """Check the options that describe another machine. Raises UsageError."""
    if not 0 <= gpu_gb <= _MAX_GPU_GB:
        raise UsageError(f"--gpu-gb {gpu_gb:g}: give the card's memory in GB, up to {_MAX_GPU_GB:,.0f}, or 0 for a CPU")
    if memory_gb is None:
        raise UsageError("--gpu-gb describes another machine: give its memory as well, with --memory-gb")
    if has_local_options:
        raise UsageError("--gpu-gb describes another machine: leave out --join, --listen, --state and --device")


def _addresses_to_check(joins: list[str]) -> tuple[str, ...]:
    """Return the addresses of `--join`, including those to which the server of an invite is known to have moved."""
    from peers.cli.invite import read_invite
    from swarm.net.invite import encode, expand_invites, is_invite
    from swarm.net.typed_address import is_address, is_multiaddr
    from swarm.node.discovery.resolver import is_host, resolve

    texts: list[str] = []
    for typed in joins:
        # A name without a dot needs its port, because scripts may rely on a stray word being a usage error.
        is_domain_name = "." in typed and is_address(typed) and not is_multiaddr(typed)
        text = encode(resolve(typed, print_message)) if is_host(typed) or is_domain_name else typed
        if is_invite(text):
            _, dialled_invite = read_invite(text, key_file=None)
            texts.append(encode(dialled_invite))
        else:
            texts.append(text)
    return expand_invites(texts).addresses
