"""The options of a simulated consortium, and the hardware that is assumed for its members.

A member has a *job* on a cluster, and a host with its *node* and its *gateway*, which exchanges weights with the job
through a shared folder. No real cluster has run a gateway, so all the rates here are assumptions.
"""

import math
import random
from typing import Literal

import msgspec

from benchmarks.home.day import Host
from benchmarks.home.links import Direction, HostLink
from peers.cli.arguments import parse_count
from swarm.chain.run import Run
from swarm.errors import UsageError

MOE_PARAMETERS = 235 * 10**9
"""The model of this size is a mixture of experts, and all others are dense."""
_MIN_PARAMETERS = 10**9
_MAX_PARAMETERS = 5 * 10**11
_DENSE_GPU_TFLOPS = 400.0
_MOE_GPU_TFLOPS = 250.0
_DENSE_TFLOPS = 64 * _DENSE_GPU_TFLOPS
_MOE_TFLOPS = 256 * _MOE_GPU_TFLOPS
_USUAL_LINK_MBIT = 10_000.0
_MIN_LINK_MBIT = 100
_FAILURE_BLOCK_ROUNDS = 4

_SPEED_FACTORS = (0.8, 1.2)
_LINK_FACTORS = (0.6, 1.4)
"""The members' speeds and links are spread evenly between these multiples of what the founder has stated."""

GATEWAY_BYTES_PER_S = 1e9
"""The rate at which a gateway's single thread turns a job's weights into an update, or a base into files for it.

The forward pass with which it checks a new job goes through the model at this rate too.
"""
COPY_BYTES_PER_S = 100e9
"""The rate at which all ranks of a job together copy weights to their hosts' memory: 1.6 GB/s for each of 64."""
ORDER_S = 0.05
"""The time for which any order stops the job beside its copies, for its collectives and small files."""
FORWARD_STEPS = 1 / 3
"""Each score, such as that of held-out text, is one batch's forward pass, which takes this share of a step."""
START_UP_S = 120.0
"""The time from a job's allocation until it begins to read its checkpoint."""
CHECKPOINT_EVERY_S = 3600.0
_CHECKPOINT_BYTES_PER_PARAMETER = 12
"""The weights and AdamW's two moments, in float32."""
_WARNING_CHECKPOINTS = 1.5
_WARNING_MARGIN_S = 120.0
NODE_BYTES_PER_S = 2e9
"""The rate of a node's disk and of its outer step. The latter is 12 ns of CPU time a parameter on the busy cores."""
_BUSY_CORES = 4
_NS_PER_SENT_PARAMETER = 24.0
"""A node's CPU time for the parts and means of a parameter that another peer owns, as measured on a 2 GHz Xeon."""
_NS_PER_MASK_BYTE = 0.9
"""The time to draw a random byte and add it. With it, secure sums of four peers take the measured 35 % longer."""
_FURTHER_MASKS = 2
"""Beside one mask for each peer of its group, a node draws its rounding noise, and its share of the unmasking."""


class ConsortiumSetup(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a simulation."""

    members: int
    parameters: int
    rules: Literal["today", "0.10"] = "today"
    seed: int = 0
    rounds: int | None = None
    """The simulation ends after this many rounds with updates, or after `days`, or else after one cycle of the jobs."""
    days: float | None = None
    tflops: float = _DENSE_TFLOPS
    link_mbit: float = _USUAL_LINK_MBIT
    failure_share: float = 0.0
    """The share of the rounds in which each member's node dies."""
    job_hours: float = 4.0
    queue_minutes: float = 10.0
    folder_gb_per_s: float = 2.0
    """The rate of the shared folder, for all reads and writes of the gateway, the job and its checkpoints together."""


def setup_from_options(
    *,
    members: int,
    parameters: str | None,
    rules: Literal["today", "0.8", "0.10"],
    seed: int,
    rounds: int | None,
    days: float | None,
    tflops: float | None,
    link_mbit: float | None,
    failure_share: float,
    job_hours: float,
    queue_minutes: float,
    folder_gb_per_s: float,
) -> ConsortiumSetup:
    """Return the setup for the command's options, of which those that were left out are None. Raises UsageError."""
    if rules == "0.8":
        raise UsageError("release 0.8 planned no runs for clusters: take --rules 0.10, or leave out --members")
    if rounds is not None and days is not None:
        raise UsageError("give --rounds or --days, not both")
    size = parse_count("70B" if parameters is None else parameters, "--parameters", _MAX_PARAMETERS)
    if size < _MIN_PARAMETERS:
        raise UsageError("--members simulates clusters: take --parameters 1B or more")
    if link_mbit is not None and link_mbit < _MIN_LINK_MBIT:
        raise UsageError(f"simulated clusters have links of {_MIN_LINK_MBIT} or more Mbit/s: raise --link-mbit")

    usual_tflops = _MOE_TFLOPS if size == MOE_PARAMETERS else _DENSE_TFLOPS
    return ConsortiumSetup(
        members=members,
        parameters=size,
        rules=rules,
        seed=seed,
        rounds=rounds,
        days=days,
        tflops=tflops or usual_tflops,
        link_mbit=link_mbit or _USUAL_LINK_MBIT,
        failure_share=failure_share,
        job_hours=job_hours,
        queue_minutes=queue_minutes,
        folder_gb_per_s=folder_gb_per_s,
    )


def count_gpus(setup: ConsortiumSetup) -> float:
    """Return the GPUs of a member's job. Members differ in the speed of their GPUs, and not in their number."""
    return setup.tflops / (_MOE_GPU_TFLOPS if setup.parameters == MOE_PARAMETERS else _DENSE_GPU_TFLOPS)


def checkpoint_bytes(setup: ConsortiumSetup) -> int:
    return _CHECKPOINT_BYTES_PER_PARAMETER * setup.parameters


def checkpoint_seconds(setup: ConsortiumSetup) -> float:
    """Return the time to read or write a checkpoint, if nothing else uses the folder."""
    return checkpoint_bytes(setup) / (1e9 * setup.folder_gb_per_s)


def warning_seconds(setup: ConsortiumSetup) -> float:
    """Return how long before its time limit a job stops training. It gives its GPUs back as soon as it has ended."""
    return _WARNING_CHECKPOINTS * checkpoint_seconds(setup) + _WARNING_MARGIN_S


def draw_failures(setup: ConsortiumSetup, round_number: int) -> dict[int, float]:
    """Return the members whose nodes die in a round, each with the share of the all-reduce that has then passed.

    Every few rounds together get their expected number of failures, because independent draws would leave some short
    simulations without any. A seed draws the same failures under all rules.
    """
    # Round 1 has none, since the time of an all-reduce is not known yet.
    block, round_in_block = divmod(round_number - 2, _FAILURE_BLOCK_ROUNDS)
    rng = random.Random(f"failures {setup.seed}/{block}")
    chances = [(position, member) for position in range(_FAILURE_BLOCK_ROUNDS) for member in range(setup.members)]
    count = math.floor(setup.failure_share * len(chances) + rng.random())
    failures = [(position, member, rng.random()) for position, member in rng.sample(chances, count)]
    return {member: progress for position, member, progress in failures if position == round_in_block}


def draw_links(setup: ConsortiumSetup, run: Run) -> list[HostLink]:
    """Draw each member's link, with its node's processor. Its host's `speed` is a multiple of `setup.tflops`."""
    rng = random.Random(setup.seed)
    speeds = _spread(_SPEED_FACTORS, setup.members, rng)
    link_factors = _spread(_LINK_FACTORS, setup.members, rng)

    links: list[HostLink] = []
    for speed, link_factor in zip(speeds, link_factors, strict=True):
        link_bps = link_factor * setup.link_mbit * 1e6
        link = HostLink(Host(kind="steady", up_bps=link_bps, down_bps=link_bps, speed=speed))
        link.processor = Direction(link_bps)
        link.processor.bytes_per_s = _processor_bytes_per_s(run, setup.members)
        links.append(link)
    return links


def _spread(limits: tuple[float, float], count: int, rng: random.Random) -> list[float]:
    """Return evenly spaced values from one limit to the other, in random order."""
    low, high = limits
    values = [low + (high - low) * position / (count - 1) for position in range(count)]
    rng.shuffle(values)
    return values


def _processor_bytes_per_s(run: Run, members: int) -> float:
    """Return the rate at which parts and means pass through a node's cores, in both directions together."""
    assert run.secure is not None
    groups = -(-members // run.secure.group_size) if run.secure.group_size else 1
    part_bytes = run.part_bytes_total / run.grid.elements
    result_bytes = run.encoded_bytes_total / run.grid.elements

    mask_bytes = part_bytes * (members / groups + _FURTHER_MASKS)
    cpu_ns = _NS_PER_SENT_PARAMETER + _NS_PER_MASK_BYTE * mask_bytes
    # For each part that a node sends, it receives one as an owner. The same holds for means.
    traffic_bytes = 2 * (part_bytes + result_bytes)
    return traffic_bytes / (1e-9 * cpu_ns / _BUSY_CORES)
