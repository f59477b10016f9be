"""Describes a run, and what it would cost this machine, to a user who has yet to agree to take part.

`summarise_run` gives the four lines that everybody sees, and `estimate_lines` the details for `--verbose`. Both combine
the charter with two more inputs. `findings` is what a short visit to the run has found: its peers, their pace, and this
machine's link. `planned` has the trainer's settings and the machine's resources, and predicts what a run needs here.

In an adapter run, peers train a LoRA adapter on *frozen* weights, which each trainer downloads once.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

from peers.machine import wear
from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS, Device
from peers.machine.daily import PeerInRun
from peers.machine.fit import PlannedPeer, describe_frozen
from peers.machine.peer_role import RunPeers
from peers.machine.quote import quote_costs
from peers.machine.wear import HOME_BPS
from peers.models.hub_source import HubSource
from peers.running import messages
from peers.running.options import PeerOptions, monthly_bytes
from peers.running.pausing import parse_hours
from peers.terminal.figures import format_count, format_large_number, format_mbit_s, format_percent, format_size
from peers.terminal.wrapping import clip_to_width
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.node.lifecycle.preflight_process import Findings
from swarm.node.training.updates import max_missed_rounds

_MAX_MEASURABLE_BPS = 1e9
"""A short trial cannot measure links faster than this."""
_MIN_BPS = 8_000.0
"""The speed that is assumed for a link that carried nothing in the trial."""
_RUN_LINE_COLUMNS = 76
"""With two quotation marks and a full stop, the line stays below 80 columns."""


def summarise_run(
    options: PeerOptions, charter: Charter, findings: Findings, planned: PlannedPeer
) -> tuple[list[str], bool]:
    """Return the summary that a user agrees to, and whether this machine would be useful to the run.

    Its four lines each fit into 80 columns. They describe the run, this machine's role, its text and its costs.
    """
    needs = planned.needs(charter)
    peer, round_s = _predict_peer(charter, findings, planned)
    download_bytes = _frozen_download_bytes(charter.model, planned)
    verdict, is_fast_enough = _judge_speed(charter, findings, planned)

    run_line = _describe_run(charter, findings, downloads_frozen=download_bytes != 0)
    role_line = f"{_describe_role(options, planned, verdict)}. It takes {format_size(needs.memory_bytes)} of memory."
    text_line = _describe_text(options)

    text_bytes = kept_text_bytes(options, charter)
    # The base from before the peer's own data is no need, because it is given up if the disk is tight.
    kept_base_bytes = Run(charter).state_bytes if _keeps_bases(options) else 0
    disk_bytes = needs.disk_bytes + text_bytes + kept_base_bytes
    if round_s:
        own_tokens_per_s = _assumed_tokens_per_s(charter, planned) if planned.setup.has_trainer else 0.0
        cost_line = quote_costs(
            peer,
            round_s=round_s,
            tokens_per_s=findings.peers * findings.tokens_per_s + own_tokens_per_s,
            file_bytes=download_bytes + text_bytes,
            disk_bytes=disk_bytes,
            share_of_day=parse_hours(options.hours).share_of_day if options.hours else 1.0,
            cap_bytes=monthly_bytes(options.monthly_gb),
            write_cap_days=wear.days_within_cap(needs, round_s) if planned.has_write_cap(charter) else math.inf,
            may_rest=options.may_rest,
            rests_offline=options.is_shared and charter.admits_volunteers and findings.auxiliary > 0,
        ).sentence
    else:
        traffic = format_size(sum(peer.round_bytes))
        cost_line = f"The pace is not known yet: {traffic} of traffic a round, {format_size(disk_bytes)} of disk."

    is_useful = is_fast_enough or options.no_trainer or options.cluster is not None
    return [run_line, role_line, text_line, cost_line], is_useful


def kept_text_bytes(options: PeerOptions, charter: Charter) -> int:
    """Return the most of the run's text that the peer keeps on its disk."""
    text_bytes = 0
    if options.takes_corpora:
        text_bytes = sum(corpus.bytes for corpus in charter.data.corpora)
    elif options.takes_replay and charter.data.replay is not None:
        text_bytes = charter.data.replay.bytes
    return min(text_bytes, round(options.data_disk * 1e9))


def _keeps_bases(options: PeerOptions) -> bool:
    """Return whether the peer trains on text of its own, and so keeps older bases in case that is withdrawn."""
    return not (options.takes_corpora or options.no_trainer)


def _describe_run(charter: Charter, findings: Findings, *, downloads_frozen: bool) -> str:
    """Return a line with the run's name, which is shortened to fit, and its model."""
    model = charter.model
    verb = "adapts" if model.is_adapter else "trains"
    activity = f" {verb} a model of {format_large_number(model.all_parameters)} parameters"
    if downloads_frozen:
        activity += f" from {'Hugging Face' if HubSource(model.origin).hub_id else 'other peers'}"
    elif findings.peers:
        activity += f", on {format_count(findings.peers, 'machine')}"
    return f'"{clip_to_width(charter.run.name, _RUN_LINE_COLUMNS - len(activity))}"{activity}.'


def _describe_role(options: PeerOptions, planned: PlannedPeer, speed_verdict: str) -> str:
    if options.no_trainer:
        return "This machine can help as an auxiliary peer"
    if options.cluster:
        return "This machine is your cluster's gateway"
    return f"Your {'GPU' if planned.setup.on_accelerator else 'CPU'} {speed_verdict}"


def _describe_text(options: PeerOptions) -> str:
    if options.takes_corpora:
        return "It trains on text that the run brings, and on none of yours."
    if options.no_trainer:
        return "It averages, may vote and keeps the model."
    if options.cluster and not options.data:
        return "Without --data, the job's text counts as open. Updates can reveal some of it."
    return "Your text stays here. Updates leave, and can reveal something about it."


def _assumed_tflops(planned: PlannedPeer) -> float:
    """Return the speed with which `tapestry found` plans for such a machine, since this one has not trained yet."""
    setup = planned.setup
    return setup.ranks * (GPU_TFLOPS if setup.on_accelerator else CPU_TFLOPS * setup.threads_of_rank)


def _assumed_tokens_per_s(charter: Charter, planned: PlannedPeer) -> float:
    # Training takes about six operations for each parameter and token.
    return _assumed_tflops(planned) * 1e12 / (6 * charter.model.all_parameters)


def _judge_speed(charter: Charter, findings: Findings, planned: PlannedPeer) -> tuple[str, bool]:
    """Return a verdict on this machine's speed, and whether it is fast enough for its updates to count."""
    training = charter.training
    setup = planned.setup
    tflops = _assumed_tflops(planned)
    step_tokens = training.batch_size * training.sequence_length
    step_s = step_tokens / _assumed_tokens_per_s(charter, planned)

    # The limits below apply only to rounds that begin after a fixed time, and not after a number of steps.
    has_timed_rounds = training.round_seconds > 0
    round_s = training.round_s_at(findings.peers * findings.tokens_per_s + step_tokens / step_s)
    max_step_s = (max_missed_rounds(Run(charter)) - 1) * round_s
    if has_timed_rounds and 0 < max_step_s < step_s:
        return "is probably too slow for this run", False
    if setup.on_accelerator:
        return "can help", True

    # A CPU adds little if its steps for one round take over two rounds, or if the others are over ten times as fast.
    misses_rounds = has_timed_rounds and 2 * round_s < step_s * training.round_steps
    is_much_slower_than_peers = step_s * findings.tokens_per_s > 10 * step_tokens
    verdict = "adds little" if misses_rounds or is_much_slower_than_peers else "can help"
    return f"{verdict}, at {format_percent(tflops / GPU_TFLOPS)} of a GPU's speed", True


def estimate_lines(
    options: PeerOptions, charter: Charter, findings: Findings, device: Device, planned: PlannedPeer
) -> Sequence[str]:
    """Return the details behind the summary, which `--verbose` shows."""
    needs = planned.needs(charter)
    count = "" if planned.setup.ranks == 1 else f"{planned.setup.ranks} x "
    gpu = f", {format_size(needs.accelerator_bytes)} of a GPU's memory" if needs.accelerator_bytes else ""
    lines = [
        f"{charter.run.name}: {format_large_number(needs.parameters)} shared parameters; {_describe_peers(findings)}",
        f"it works with {count}{device.name}{gpu}, and {format_size(needs.disk_bytes)} of disk in {options.folder}",
    ]

    if _keeps_bases(options):
        lines.append("it keeps older models in up to a third of the free disk, in case you withdraw text")
    if needs.frozen is not None:
        lines.append(describe_frozen(needs.frozen))
    lines += _describe_frozen_download(charter.model, findings, planned)
    if findings.reachable is not None:
        reachability, _ = messages.describe_reachability(findings.reachable)
        lines.append(reachability)
    lines += _describe_traffic(*_predict_peer(charter, findings, planned))
    if findings.up_bps:
        lines.append(f"the link carries {_format_rate(findings.up_bps)} up and {_format_rate(findings.down_bps)} down")
    return tuple(lines)


def _frozen_download_bytes(model: Model, planned: PlannedPeer) -> int:
    """Return how much of an adapter run's frozen weights this peer still has to download."""
    if not (model.is_adapter and planned.setup.has_trainer):
        return 0
    local_bytes = planned.local_frozen_bytes(model)[0]
    return model.adapter.frozen_bytes - local_bytes


def _describe_frozen_download(model: Model, findings: Findings, planned: PlannedPeer) -> list[str]:
    """Return a line on the download of an adapter run's frozen weights, which also says who will be asked for them."""
    size_bytes = _frozen_download_bytes(model, planned)
    if not size_bytes:
        return []

    source = "other peers"
    if HubSource(model.origin).hub_id:
        source = "Hugging Face, or else from other peers (HF_HUB_OFFLINE=1 asks only peers)"
    minutes = 8 * size_bytes / max(findings.down_bps, _MIN_BPS) / 60 if findings.down_bps else 0.0
    duration = f"; this link needs at least {minutes:,.0f} minutes" if minutes >= 2 else ""
    return [f"it downloads {format_size(size_bytes)} of {model.origin} once, from {source}{duration}"]


def _describe_peers(findings: Findings) -> str:
    if findings.peers:
        who = "1 peer trains" if findings.peers == 1 else f"{findings.peers} peers train"
        return f"{who} it, at round {findings.round}"
    if findings.clock is not None:  # Other peers' announcements look expired, or not yet valid.
        return "with its wrong clock, this machine cannot tell who trains"
    progress = f"; the run is at round {findings.round}" if findings.round > 1 else ""
    return f"nobody trains at the moment{progress}"


def _predict_peer(charter: Charter, findings: Findings, planned: PlannedPeer) -> tuple[PeerInRun, float]:
    """Return a model of this peer among today's peers, and the length of a round in seconds.

    The length is 0 if neither the charter nor the pace of the other peers reveals it.
    """
    is_dialable = findings.reachable is None or findings.reachable.how not in ("behind NAT", "through a proxy")
    others = RunPeers(trainers=findings.peers, auxiliary=findings.auxiliary, dialable=findings.dialable)
    all_peers = others.with_new_peer(trains=planned.setup.has_trainer, is_dialable=is_dialable)
    link_bps = max(planned.resources.link_bps or HOME_BPS, _MIN_BPS)
    peer = PeerInRun(
        charter=charter,
        run_peers=all_peers,
        is_dialable=is_dialable,
        setup=planned.setup,
        link_bps=link_bps,
        has_own_text=planned.has_own_text,
        is_archive=planned.is_archive,
    )

    training = charter.training
    transfer_s = 8 * max(peer.round_bytes) / link_bps if planned.resources.link_bps else 0.0
    if training.round_seconds:
        return peer, max(training.round_seconds, transfer_s)
    if not findings.tokens_per_s:
        return peer, 0.0

    if training.target_tokens:
        tokens = training.target_tokens / max(1, findings.peers)
    else:
        tokens = training.round_steps * training.batch_size * training.sequence_length
    return peer, tokens / findings.tokens_per_s + transfer_s


def _describe_traffic(peer: PeerInRun, round_s: float) -> list[str]:
    """Return lines on the bytes of a round, those of a day if the pace is known, and the chunks that it averages."""
    sent, received = peer.round_bytes
    lines = [f"{peer.peers_phrase}, it sends {format_size(sent)} and receives {format_size(received)} a round"]

    if round_s:
        day = peer.daily(round_s)
        voting_day = replace(peer, is_voter=True).daily(round_s)
        line = day.sentence + peer.first_day_note
        if voting_day != day:
            line += (
                f"; if it comes to vote, the disk grows by {format_size(voting_day.growth_bytes)} and takes "
                f"{format_size(voting_day.written_bytes)} of writes, and its traffic "
                f"is {format_size(voting_day.traffic_bytes)}"
            )
        lines.append(line)

    if not peer.is_dialable:
        return [*lines, "it owns no chunks of the all-reduce, since nobody can dial it"]
    percent = max(1, round(100 * peer.owned_share))
    share = f"these figures are for {percent} % of them" if peer.owned_share else "faster peers own them today"
    return [*lines, f"it may own chunks of the all-reduce: {share}, and it carries more as peers behind NAT join"]


def _format_rate(rate_bps: float) -> str:
    return "more than 1 Gbit/s" if rate_bps >= _MAX_MEASURABLE_BPS else format_mbit_s(rate_bps)
