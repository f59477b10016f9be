"""Predicts what taking part in a run costs a machine: for the whole run, or for a month if the run is longer.

`tapestry found`, the question of `tapestry join` and the public page all show such a *quote*. `join` knows the machine
and the peers that are online, while the other two assume a typical PC. All functions are pure.

A quote is a range. Its lower end is for a peer that only takes part in rounds, in a swarm that keeps its speed. Its
upper end adds what depends on others: a swarm that slows down to the plan, a stop and a return each day, a month of
rest, uploads to newcomers, and the writes of a voter.
"""

import dataclasses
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
OFFLINE_REST_BYTES = 1e9
"""The most traffic of a month in which a shared PC only asks whether its run still rests."""
_ONLINE_REST_BYTES = 11e9
"""The traffic of a month in which a peer rests online. `make lab NAME=quote` measures its rate."""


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
    max_traffic_bytes: int = 0
    max_written_bytes: int = 0
    """The upper ends of the range."""

    @property
    def sentence(self) -> str:
        """The quote in a line of under 80 columns."""
        traffic = _format_range(self.traffic_bytes, self.max_traffic_bytes)
        writes = _format_range(self.written_bytes, self.max_written_bytes)
        figures = f"{traffic} traffic, {writes} writes, {format_size(self.disk_bytes)} disk"
        if self.run_s is None:
            return f"A month: power, {figures}."
        return f"Whole run, {format_duration(self.run_s)}: {figures}."


def _format_range(low_bytes: int, high_bytes: int) -> str:
    """Format a range of sizes, such as "126-227 GB" or "950 GB-1.4 TB"."""
    low = format_size(low_bytes)
    high = format_size(max(low_bytes, high_bytes))
    if low == high:
        return low
    _, unit = high.split()
    return f"{low.removesuffix(f' {unit}')}-{high}"


def _training_seconds(charter: Charter, round_s: float, round_tokens: float) -> float:
    """Return for how long a run trains before it rests, or infinity if it never rests."""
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
    write_cap_days: float = math.inf,
    may_rest: bool = True,
    rests_offline: bool = True,
) -> Quote:
    """Return the costs of a peer.

    Args:
        tokens_per_s: The speed of the whole swarm.
        file_bytes: The text and the frozen weights that the peer has to download.
        disk_bytes: The space that it needs at the start.
        share_of_day: The share of each day for which it works.
        cap_bytes: The limit on its traffic in a month, if it has one.
        write_cap_days: The days of a month after which it rests to spare its disk.
        may_rest: Whether it stops training while the run rests.
        rests_offline: Whether it then also goes offline.
    """
    round_s = max(round_s, peer.charter.training.round_s_at(tokens_per_s))
    day = peer.daily(round_s)
    state_bytes = peer.run.whole.state_bytes
    download_bytes = file_bytes + state_bytes

    active_days = min(_DAYS_PER_MONTH * share_of_day, write_cap_days)
    if cap_bytes:
        download_bytes = min(download_bytes, cap_bytes)
        active_days = min(active_days, (cap_bytes - download_bytes) / day.traffic_bytes)

    # A run may wait for this very machine, so the machine's limits do not make a short run any cheaper. A swarm that is
    # faster than planned needs fewer rounds, but its peers may leave, so only the lower end relies on that.
    round_tokens = tokens_per_s * round_s
    run_s = _training_seconds(peer.charter, round_s, min(round_tokens, peer.charter.weights.round_tokens))
    is_whole_run = may_rest and run_s < active_days * DAY_S
    days = run_s / DAY_S if is_whole_run else active_days
    min_days = _training_seconds(peer.charter, round_s, round_tokens) / DAY_S if is_whole_run else days
    final_bytes = _FINAL_COPIES * state_bytes if is_whole_run else 0
    daily_stops = math.floor(min_days / share_of_day) if 0 < share_of_day < 1 else 0
    stop_bytes = daily_stops * peer.stop_written_bytes
    traffic_bytes = download_bytes + min_days * day.traffic_bytes
    written_bytes = download_bytes + min_days * day.written_bytes + stop_bytes + final_bytes

    # After a stop of more than a few rounds, a peer downloads the state again.
    max_stops = math.ceil(days / share_of_day)
    busiest_day = _as_voter(peer).daily(round_s)
    rest_bytes = OFFLINE_REST_BYTES if rests_offline else _ONLINE_REST_BYTES
    max_traffic_bytes = (
        download_bytes
        + days * max(day.traffic_bytes, busiest_day.traffic_bytes)
        + max_stops * (state_bytes + _daily_upload_to_newcomers_bytes(peer))
        + (rest_bytes if is_whole_run else 0)
    )
    max_written_bytes = (
        download_bytes
        + days * max(day.written_bytes, busiest_day.written_bytes)
        + max_stops * (state_bytes + peer.stop_written_bytes)
        + final_bytes
    )
    if cap_bytes:
        max_traffic_bytes = min(max_traffic_bytes, cap_bytes)

    return Quote(
        run_s=run_s if is_whole_run else None,
        traffic_bytes=round(traffic_bytes),
        written_bytes=round(written_bytes),
        max_traffic_bytes=round(max_traffic_bytes),
        max_written_bytes=round(max_written_bytes),
        disk_bytes=round(disk_bytes + days * day.growth_bytes),
        daily_traffic_bytes=day.traffic_bytes,
    )


def _as_voter(peer: PeerInRun) -> PeerInRun:
    """Return the peer after long service has given it a vote. In a public run, only an admission does that."""
    return peer if peer.charter.is_public else dataclasses.replace(peer, is_voter=True)


def _daily_upload_to_newcomers_bytes(peer: PeerInRun) -> float:
    """Return a peer's share of the uploads if every other trainer downloads the state once a day."""
    if not peer.is_dialable:
        return 0.0
    other_trainers = peer.run_peers.trainers - 1 if peer.setup.has_trainer else peer.run_peers.trainers
    return other_trainers * peer.run.whole.state_bytes / peer.run_peers.dialable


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
        rests_offline=charter.admits_volunteers,
    )
