"""Predicts what taking part in a run costs a machine: for the whole run, or for a month if the run is longer.

`tapestry found`, the question of `tapestry join` and the public page all show such a *quote*. `join` knows the machine
and the peers that are online, while the other two assume a typical PC. All functions are pure.
"""

import math

import msgspec

from peers.machine.daily import PeerInRun
from peers.machine.needs import needs_of
from peers.machine.peer_role import RunPeers
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_duration, format_size
from swarm.charter.manifest import Charter
from swarm.node.lifecycle.paths import DEFAULT_DISK_GB
from swarm.storage.write_budget import DAY_S

_DAYS_PER_MONTH = 30
_FINAL_COPIES = 3
"""At the end, a peer writes the model as a checkpoint, as its trainer's export, and as the final model."""


class Quote(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted costs of one machine."""

    run_s: float | None
    """The duration of the run if the figures cover all of it, or None if they are for a month."""
    traffic_bytes: int
    """The traffic in both directions together."""
    written_bytes: int
    disk_bytes: int
    daily_traffic_bytes: int = 0
    """The traffic of 24 hours of rounds, without downloads."""

    @property
    def sentence(self) -> str:
        """The quote in a line of under 80 columns."""
        figures = (
            f"{format_size(self.traffic_bytes)} of traffic, {format_size(self.written_bytes)} of writes, "
            f"{format_size(self.disk_bytes)} of disk"
        )
        if self.run_s is None:
            return f"A month: electricity, {figures}."
        return f"The whole run, {format_duration(self.run_s)}: {figures}."


def training_seconds(charter: Charter, round_s: float, tokens_per_s: float) -> float:
    """Return for how long a run trains before it rests, or infinity if it never rests.

    Args:
        tokens_per_s: The speed of the whole swarm. It counts only if it is below the plan, since peers may leave.
    """
    round_tokens = min(charter.weights.round_tokens, tokens_per_s * round_s)
    if not (charter.run.rests_after_plan and charter.lr_decay.tokens and round_tokens > 0):
        return math.inf
    planned_rounds = math.ceil(charter.lr_decay.tokens / max(1, round_tokens))
    # The last of those rounds averages one fragment, and each other fragment takes one more round.
    return (planned_rounds + charter.training.fragments - 1) * round_s


def quote_costs(
    peer: PeerInRun,
    *,
    round_s: float,
    tokens_per_s: float,
    file_bytes: float,
    disk_bytes: float,
    share_of_day: float = 1.0,
    cap_bytes: float | None = None,
    may_rest: bool = True,
) -> Quote:
    """Return the costs of a peer.

    Args:
        tokens_per_s: The speed of the whole swarm.
        file_bytes: The text and the frozen weights that the peer has to download.
        disk_bytes: The space that it needs at the start.
        share_of_day: The share of each day for which it works.
        cap_bytes: The limit on its traffic in a month, if it has one.
        may_rest: Whether it stops training while the run rests.
    """
    round_s = max(round_s, peer.charter.training.round_s_at(tokens_per_s))
    day = peer.daily(round_s)
    state_bytes = peer.run.whole.state_bytes
    download_bytes = file_bytes + state_bytes

    active_days = _DAYS_PER_MONTH * share_of_day
    if cap_bytes:
        download_bytes = min(download_bytes, cap_bytes)
        active_days = min(active_days, (cap_bytes - download_bytes) / day.traffic_bytes)

    # A run may wait for this very machine, so the machine's limits do not make a short run any cheaper.
    run_s = training_seconds(peer.charter, round_s, tokens_per_s)
    is_whole_run = may_rest and run_s < active_days * DAY_S
    days = run_s / DAY_S if is_whole_run else active_days
    final_bytes = _FINAL_COPIES * state_bytes if is_whole_run else 0
    daily_stops = math.floor(days / share_of_day) if 0 < share_of_day < 1 else 0
    stop_bytes = daily_stops * peer.stop_written_bytes
    return Quote(
        run_s=run_s if is_whole_run else None,
        traffic_bytes=round(download_bytes + days * day.traffic_bytes),
        written_bytes=round(download_bytes + days * day.written_bytes + stop_bytes + final_bytes),
        disk_bytes=round(disk_bytes + days * day.growth_bytes),
        daily_traffic_bytes=day.traffic_bytes,
    )


def quote_typical_pc(charter: Charter, trainers: int, tokens_per_s: float) -> Quote:
    """Return the costs of a PC with a GPU that is behind NAT and always on, in a run whose rounds follow the clock.

    Args:
        trainers: The number of machines that train, including this one.
        tokens_per_s: Their speed together.
    """
    setup = TrainerSetup(on_accelerator=True)
    run_peers = RunPeers(trainers=trainers, auxiliary=1, dialable=1)
    text_bytes = min(sum(corpus.bytes for corpus in charter.data.corpora), DEFAULT_DISK_GB * 1e9)
    return quote_costs(
        PeerInRun(charter=charter, run_peers=run_peers, is_dialable=False, setup=setup),
        round_s=charter.training.round_seconds,
        tokens_per_s=tokens_per_s,
        file_bytes=text_bytes + charter.model.adapter.frozen_bytes,
        disk_bytes=needs_of(charter, setup).disk_bytes + text_bytes,
    )
