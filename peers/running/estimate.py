"""Estimates in a few lines the memory, disk and traffic that a run takes of this machine."""

from collections.abc import Sequence
from dataclasses import replace

from peers.machine.accelerator import Device
from peers.machine.daily import Company, PeerInRun
from peers.machine.fit import Planned, frozen_in_words
from peers.machine.wear import HOME_BPS
from peers.models.resolver import Hub
from peers.running import reachability
from peers.running.messages import how_to_stop, sentences
from peers.running.options import Options
from peers.terminal.figures import in_bytes, in_mbit_s, in_words
from swarm.charter.manifest import Charter, Model, Training
from swarm.node.lifecycle.preflight_process import Found
from swarm.printable import printable

_AUXILIARY = "this machine will be an auxiliary peer: it averages, may vote and keeps the model, and trains nothing"
_FAST_BPS = 1e9
"""A short trial cannot measure links faster than this."""
_LEAST_BPS = 8_000.0
"""Assumed speed of a link that carried nothing in the trial."""


def lines(options: Options, charter: Charter, found: Found, device: Device, planned: Planned) -> Sequence[str]:
    """The lines that a user reads before the question."""
    needs = planned.needs(charter)
    text = "your text, which never leaves it" if options.data else "text that the run brings"
    several = "" if planned.choices.devices == 1 else f"{planned.choices.devices} x "
    whose = "each GPU's" if several else "the GPU's"
    gpu = f", {in_bytes(needs.accelerator_bytes)} of {whose}" if needs.accelerator_bytes else ""
    text_bytes = (
        0
        if options.data or options.no_trainer
        else min(sum(each.bytes for each in charter.data.corpora), options.data_disk * 1e9)
    )
    disk = f"{in_bytes(needs.disk_bytes + text_bytes)} of disk in {options.folder}"
    shared = f"a shared model of {in_words(needs.parameters)} parameters"
    if frozen := charter.model.adapter.frozen_parameters:
        shared = f"a shared adapter of {in_words(needs.parameters)} parameters on {in_words(frozen)} frozen ones"
    return (
        f"{charter.run.name}: {shared}; {_others(found)}",
        _AUXILIARY if options.no_trainer else f"this machine will train on {text}, with {several}{device.name}",
        f"it takes up to {in_bytes(needs.memory_bytes)} of memory{gpu}, and {disk}",
        *([] if needs.frozen is None else [frozen_in_words(needs.frozen)]),
        *_frozen(charter.model, found, planned),
        *found.notes,
        *([] if found.reachable is None else [reachability.sentence(found.reachable)[0]]),
        *_use(charter, found, planned),
        *(
            [f"the link carries {_carried(found.up_bps)} up and {_carried(found.down_bps)} down"]
            if found.up_bps
            else []
        ),
        *(text for text, _ in ([] if found.clock is None else sentences(found.clock))),
        how_to_stop(options.state),
    )


def _frozen(model: Model, found: Found, planned: Planned) -> list[str]:
    """The download of an adapter run's frozen weights, and who will hear of it."""
    if not (model.is_adapter and planned.choices.has_trainer):
        return []
    weights = f"it adapts {printable(model.origin)}, with {in_words(model.adapter.frozen_parameters)} frozen parameters"
    if not (size_bytes := model.adapter.frozen_bytes - planned.frozen_here(model)[0]):
        return [f"{weights}, which seem to be on this machine"]
    source = "other peers"
    if Hub(model.origin).named:
        source = "Hugging Face, or else from other peers (HF_HUB_OFFLINE=1 asks only peers)"
    minutes = 8 * size_bytes / max(found.down_bps, _LEAST_BPS) / 60 if found.down_bps else 0.0
    lasting = f"; this link needs at least {minutes:,.0f} minutes" if minutes >= 2 else ""
    return [f"{weights}: it downloads {in_bytes(size_bytes)} once, from {source}{lasting}"]


def _others(found: Found) -> str:
    if not found.peers and found.clock is not None:  # other peers' announcements look expired, or not yet valid
        return "with its wrong clock, this machine cannot tell who trains"
    if not found.peers:
        return "nobody trains at the moment" + (f"; the run is at round {found.round}" if found.round > 1 else "")
    trains = "1 peer trains" if found.peers == 1 else f"{found.peers} peers train"
    return f"{trains} it, at round {found.round}"


def _use(charter: Charter, found: Found, planned: Planned) -> list[str]:
    """The bytes of a round among today's peers; and those of a day, if the pace is known."""
    is_dialable = found.reachable is None or found.reachable.how not in ("behind NAT", "through a proxy")
    others = Company(trainers=found.peers, auxiliary=found.auxiliary, dialable=found.dialable)
    company = others.joined(trains=planned.choices.has_trainer, is_dialable=is_dialable)
    link_bps = max(planned.room.link_bps or HOME_BPS, _LEAST_BPS)
    place = PeerInRun(
        charter=charter, company=company, is_dialable=is_dialable, choices=planned.choices, link_bps=link_bps
    )
    sent, received = place.round_bytes
    said = [f"{place.among}, it sends {in_bytes(sent)} and receives {in_bytes(received)} a round"]
    transfer_s = 8 * max(sent, received) / link_bps if planned.room.link_bps else 0.0
    if round_s := _round_s(charter.training, found, transfer_s):
        day, voting = place.daily(round_s), replace(place, votes=True).daily(round_s)
        more = f"; if it comes to vote, the disk grows by {in_bytes(voting.growth_bytes)}" if voting != day else ""
        said.append(day.sentence + place.once + more)
    if not is_dialable:
        return [*said, "it owns no chunks of the all-reduce, since nobody can dial it"]
    share = (
        f"these figures are for {max(1, round(100 * place.owned))} % of them"
        if place.owned
        else "faster peers own them today"
    )
    return [*said, f"it may own chunks of the all-reduce: {share}, and it carries more as peers behind NAT join"]


def _round_s(training: Training, found: Found, transfer_s: float) -> float:
    """0 if neither the charter nor the peers' pace tells."""
    if training.round_seconds:
        return max(training.round_seconds, transfer_s)
    by_steps = training.inner_steps * training.batch_size * training.sequence_length
    tokens = training.target_tokens / max(1, found.peers) or by_steps
    return tokens / found.tokens_per_s + transfer_s if found.tokens_per_s else 0.0


def _carried(rate_bps: float) -> str:
    return "more than 1 Gbit/s" if rate_bps >= _FAST_BPS else in_mbit_s(rate_bps)
