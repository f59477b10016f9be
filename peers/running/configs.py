"""Turns a peer's options and its data into the settings of its node and of its trainer. Nothing is sent from here.

`node_config` and `trainer_config` need only the options and the machine. The settings are then completed in two steps:
`local_text.py` adds what the data policy demands, and `adapt_to_charter` what the run demands.
"""

from collections.abc import Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path

import msgspec

from peers.data.batches import own_seed
from peers.data.handover import TrainerData
from peers.machine.accelerator import Device, cpu, devices_to_use
from peers.machine.discovery import find
from peers.machine.fit import PlannedPeer
from peers.machine.resources import measure_resources, spare_cores
from peers.machine.sandbox_level import HIGHEST, AllowedLevels, SandboxChoice, choose_level
from peers.machine.trainer_memory import TrainerSetup
from peers.machine.trainer_options import TrainerOptions
from peers.models.locate import resolve
from peers.models.lora.frozen_sources import estimate_local_bytes
from peers.running.checks import parse_trainer_command
from peers.running.local_text import JobText, OwnText
from peers.running.options import PeerOptions, checkpoint_bytes, memory_limit_bytes, monthly_bytes, parse_sandbox_level
from peers.running.trainer_launch import TrainerLaunch
from swarm.charter.manifest import Charter
from swarm.clock import process_began_s
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.config import ANY_PORT, NodeConfig
from swarm.sandbox.places import program_paths


def _absolute(path: Path | None) -> str | None:
    return None if path is None else str(path.absolute())


def node_config(options: PeerOptions, lock_fd: int) -> NodeConfig:
    """Return the node's settings. `lock_fd` is the descriptor of the state folder's lock."""
    return NodeConfig(
        join=options.addresses,
        state=str(options.folder.absolute()),
        identity=_absolute(options.identity),
        passport=_absolute(options.passport),
        restart=_absolute(options.restart),
        jurisdiction=options.jurisdiction,
        run_id=options.invited.run_id if options.invited else options.run_id,
        began_s=process_began_s(),
        has_trainer=not options.no_trainer,
        is_gateway=options.cluster is not None,
        is_part_time=options.hours is not None or options.monthly_gb is not None,
        max_rounds=options.max_rounds,
        may_rest=options.may_rest,
        stays=options.stay,
        checkpoints=options.checkpoints,
        checkpoint_bytes=checkpoint_bytes(options.checkpoint_disk),
        archive=options.archive,
        listen=tuple(options.listen or ANY_PORT),
        announce=tuple(options.announce or ()),
        forward_port=options.forward_port,
        lock_fd=lock_fd,
        needs_frozen=not options.no_trainer,
        upload_bps=options.upload_bps,
        monthly_bytes=monthly_bytes(options.monthly_gb),
        corpora_bytes=round(options.data_disk * 1e9) if options.takes_corpora else 0,
        replay_bytes=round(options.data_disk * 1e9) if options.takes_replay else 0,
    )


def trainer_config(
    options: PeerOptions, peer_id: PeerId, text: OwnText | JobText | None
) -> tuple[TrainerLaunch, Device, PlannedPeer]:
    """Try out this machine, and return the trainer's settings, its device, and the plan for the machine's resources.

    Raises:
        TapestryError: The device does not start, or starts only in a sandbox that is too weak for the text.
    """
    command = parse_trainer_command(options.trainer)
    adopted = None if options.adopt is None else resolve(options.adopt, weights=False).folder.absolute()

    visible = _paths_visible_to_trainer(options, adopted, command)
    device = find("cpu" if options.no_trainer or options.cluster else options.device, visible)
    device.require_precision(options.precision)
    # In the memory mode "streamed", which is for a model that does not fit on the GPU, the trainer uses one device.
    wanted_devices = 1 if options.memory_mode == "streamed" else options.devices
    ranks = devices_to_use(device, wanted_devices, is_own_script=bool(command))
    sandbox = _choose_sandbox(options, text, device, ranks, visible)

    resources = measure_resources(options.folder, device, memory_limit_bytes(options.memory_gb))
    threads = options.threads
    if not threads:
        has_built_in_trainer = not (command or options.no_trainer or options.cluster)
        threads = spare_cores() if has_built_in_trainer and device.kind == "cpu" else 1
    resolved = replace(options, seed=own_seed(options.seed, peer_id), devices=sandbox.ranks, threads=threads)
    dp = None if text is None else text.dp  # the settings of differential privacy
    setup = TrainerSetup(
        # `TrainerSetup` extends `TrainerOptions`, so copy those from the options.
        **{field.name: getattr(resolved, field.name) for field in fields(TrainerOptions)},
        found_kind=device.kind,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        has_fp16="fp16" in device.precisions,
        is_integrated=device.is_integrated,
        memory_bytes=resources.planned_bytes or cpu().memory_bytes,
        has_trainer=not options.no_trainer,
        own_trainer=bool(command),
        is_gateway=options.cluster is not None,
        is_shared=options.is_shared,
        is_private=dp is not None,
        dp=dp,
    )

    training = TrainerLaunch(
        data_files=TrainerData(trained=()),
        data=None if options.data is None else options.data.absolute(),
        options=setup,
        adopted=adopted,
        command=command,
        sandbox=sandbox,
        cluster=None if options.cluster is None else options.cluster.resolve(),
    )
    planned = PlannedPeer(
        resources=resources,
        setup=setup,
        upload_bps=options.upload_bps,
        anyway=options.anyway,
        has_own_text=not options.takes_corpora,
        is_archive=options.archive,
        local_frozen_bytes=partial(estimate_local_bytes, options.folder, adopted),
    )
    return training, device, planned


def _paths_visible_to_trainer(options: PeerOptions, adopted: Path | None, command: Sequence[str]) -> list[Path]:
    """Return the paths for trials of the sandbox. They must be the trainer's, as some file systems allow no overlay."""
    visible: list[Path] = []
    if options.data and not options.cluster:
        visible.append(options.data)
    if adopted:
        visible.append(adopted)
    return [*visible, options.folder, *map(Path, program_paths(command))]


def _choose_sandbox(
    options: PeerOptions, text: OwnText | JobText | None, device: Device, ranks: int, visible: list[Path]
) -> SandboxChoice:
    """Return the sandbox for a trainer that wants `ranks` devices. The result says how many of them it gets."""
    has_dp = text is not None and text.dp is not None
    sandbox = HIGHEST
    if not options.no_trainer:
        allowed = text.allowed if text else AllowedLevels(is_open=True)
        allowed = replace(allowed, user_level=parse_sandbox_level(options.sandbox))
        sandbox = choose_level(device, 1 if has_dp else ranks, allowed, visible, needs_all=bool(options.devices))
    if has_dp and ranks > 1:
        sandbox = replace(sandbox, rank_warning=f"differential privacy trains on one device, not on {ranks}")
    return sandbox


def adapt_to_charter(
    node: NodeConfig, training: TrainerLaunch, planned: PlannedPeer, charter: Charter
) -> tuple[NodeConfig, TrainerLaunch]:
    """Return both settings, adapted to the size of this charter's model.

    That decides whether the node keeps its large vectors in memory or in files, and whether the trainer needs the
    memory mode "streamed", which copies one layer at a time to a single GPU.
    """
    needs = planned.needs(charter)
    if needs.memory_mode == "streamed" and training.options.ranks > 1:
        training = replace(training, options=replace(training.options, devices=1, memory_mode="streamed"))
    return msgspec.structs.replace(node, placement=needs.placement), training
