"""Starts by an invite: shows the run and its cost, and asks for consent and a jurisdiction or a passport."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import typer

from peers.data.shards.own import copy_locations
from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS, Device
from peers.machine.daily import PeerInRun, RunPeers
from peers.machine.fit import Planned, check_fit, frozen_in_words
from peers.machine.wear import HOME_BPS
from peers.models.hub import find_cached_snapshot
from peers.models.initial_state_file import write_initial_state_from_weights
from peers.models.resolver import Hub
from peers.running import cluster, consent, jurisdiction, messages
from peers.running.messages import describe_event
from peers.running.options import PeerOptions, monthly_bytes
from peers.running.pausing import parse_hours
from peers.running.screen import Screen
from peers.terminal.figures import format_count, format_large_number, format_mbit_s, format_percent, format_size
from peers.terminal.wrapping import clip_to_width
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.countries import code_of, listed, named
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.discovery.charters import governed
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, Found, PreflightProcess
from swarm.node.training.updates import max_missed_rounds
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.storage.disk import replace_file
from swarm.storage.store import DiskStore, snapshot_rounds

_FAST_BPS = 1e9
"""A short trial cannot measure links faster than this."""
_MIN_BPS = 8_000.0
"""Assumed speed of a link that carried nothing in the trial."""
_KEPT = "jurisdiction"
"""The file in the state folder that remembers a volunteer's answer."""
_MAX_LISTED = 12
"""Most jurisdictions that an error message lists."""


def summarise_run(options: PeerOptions, charter: Charter, found: Found, planned: Planned) -> tuple[list[str], bool]:
    """The run, this machine's use, its text and a month's cost, each within 80 columns; and whether it can help."""
    model, needs, (place, round_s) = charter.model, planned.needs(charter), _place(charter, found, planned)
    what = f" {'adapts' if model.is_adapter else 'trains'} a model of {format_large_number(model.all_parameters)} parameters"
    if download_bytes := _download_bytes(model, planned):
        what += f" from {'Hugging Face' if Hub(model.origin).named else 'other peers'}"
    elif found.peers:
        what += f", on {format_count(found.peers, 'machine')}"
    verdict, is_fast_enough = _verdict(charter, found, planned)
    use = f"Your {'GPU' if planned.choices.on_accelerator else 'CPU'} {verdict}"
    text = "Your text stays here. Updates leave, and can reveal something about it."
    if options.takes_corpora:
        text = "It trains on text that the run brings, and on none of yours."
    elif options.no_trainer:
        use, text = "This machine can help as an auxiliary peer", "It averages, may vote and keeps the model."
    elif options.cluster:
        use = "This machine is your cluster's gateway"
        text = text if options.data else "Without --data, the job's text counts as open. Updates can reveal some of it."
    text_bytes = min(sum(each.bytes for each in charter.data.corpora), options.data_disk * 1e9) * options.takes_corpora
    disk_bytes, once_bytes = needs.disk_bytes + text_bytes, download_bytes + text_bytes
    cost = f"The pace is not known yet: {format_size(sum(place.round_bytes))} of traffic a round"
    if round_s:
        day, days = place.daily(round_s), 30 * (parse_hours(options.hours).share_of_day if options.hours else 1)
        if cap_bytes := monthly_bytes(options.monthly_gb):
            once_bytes = min(once_bytes, cap_bytes)
            days = min(days, (cap_bytes - once_bytes) / day.traffic_bytes)
        traffic, writes = (format_size(once_bytes + days * each) for each in (day.traffic_bytes, day.written_bytes))
        cost = f"A month: electricity, {traffic} of traffic, {writes} of writes"
        disk_bytes += days * day.growth_bytes
    use += f". It takes {format_size(needs.memory_bytes)} of memory."
    run = f'"{clip_to_width(charter.run.name, 76 - len(what))}"{what}.'
    is_of_use = is_fast_enough or options.no_trainer or options.cluster is not None
    return [run, use, text, f"{cost}, {format_size(disk_bytes)} of disk."], is_of_use


def _verdict(charter: Charter, found: Found, planned: Planned) -> tuple[str, bool]:
    """In words, and whether the machine is fast enough. It has not trained yet, so `found`'s speeds are assumed."""
    training, choices = charter.training, planned.choices
    tflops = choices.ranks * (GPU_TFLOPS if choices.on_accelerator else CPU_TFLOPS * choices.threads_of_rank)
    tokens = training.batch_size * training.sequence_length
    step_s = 6 * charter.model.all_parameters * tokens / (tflops * 1e12)
    if 0 < (max_missed_rounds(Run(charter)) - 1) * training.round_seconds < step_s:
        return "is probably too slow for this run", False
    if choices.on_accelerator:
        return "can help", True
    is_behind = 0 < 2 * training.round_seconds < step_s * training.round_steps
    is_behind |= step_s * found.tokens_per_s > 10 * tokens
    return (
        f"{'adds little' if is_behind else 'can help'}, at {format_percent(tflops / GPU_TFLOPS)} of a GPU's speed",
        True,
    )


def estimate_lines(
    options: PeerOptions, charter: Charter, found: Found, device: Device, planned: Planned
) -> Sequence[str]:
    """The details behind the summary."""
    needs = planned.needs(charter)
    several = "" if planned.choices.ranks == 1 else f"{planned.choices.ranks} x "
    gpu = f", {format_size(needs.accelerator_bytes)} of a GPU's memory" if needs.accelerator_bytes else ""
    link = f"the link carries {_carried(found.up_bps)} up and {_carried(found.down_bps)} down"
    return (
        f"{charter.run.name}: {format_large_number(needs.parameters)} shared parameters; {_others(found)}",
        f"it works with {several}{device.name}{gpu}, and {format_size(needs.disk_bytes)} of disk in {options.folder}",
        *([] if needs.frozen is None else [frozen_in_words(needs.frozen)]),
        *_frozen(charter.model, found, planned),
        *([] if found.reachable is None else [messages.describe_reachability(found.reachable)[0]]),
        *_use(*_place(charter, found, planned)),
        *([link] if found.up_bps else []),
    )


def _download_bytes(model: Model, planned: Planned) -> int:
    is_needed = model.is_adapter and planned.choices.has_trainer
    return model.adapter.frozen_bytes - planned.frozen_here(model)[0] if is_needed else 0


def _frozen(model: Model, found: Found, planned: Planned) -> list[str]:
    """The download of an adapter run's frozen weights, and who will hear of it."""
    if not (size_bytes := _download_bytes(model, planned)):
        return []
    source = "other peers"
    if Hub(model.origin).named:
        source = "Hugging Face, or else from other peers (HF_HUB_OFFLINE=1 asks only peers)"
    minutes = 8 * size_bytes / max(found.down_bps, _MIN_BPS) / 60 if found.down_bps else 0.0
    lasting = f"; this link needs at least {minutes:,.0f} minutes" if minutes >= 2 else ""
    return [f"it downloads {format_size(size_bytes)} of {model.origin} once, from {source}{lasting}"]


def _others(found: Found) -> str:
    if not found.peers and found.clock is not None:  # other peers' announcements look expired, or not yet valid
        return "with its wrong clock, this machine cannot tell who trains"
    if not found.peers:
        return "nobody trains at the moment" + (f"; the run is at round {found.round}" if found.round > 1 else "")
    trains = "1 peer trains" if found.peers == 1 else f"{found.peers} peers train"
    return f"{trains} it, at round {found.round}"


def _place(charter: Charter, found: Found, planned: Planned) -> tuple[PeerInRun, float]:
    """This peer among today's peers, and the seconds of a round: 0 if neither the charter nor their pace tells."""
    is_dialable = found.reachable is None or found.reachable.how not in ("behind NAT", "through a proxy")
    others = RunPeers(trainers=found.peers, auxiliary=found.auxiliary, dialable=found.dialable)
    company = others.joined(trains=planned.choices.has_trainer, is_dialable=is_dialable)
    link_bps = max(planned.room.link_bps or HOME_BPS, _MIN_BPS)
    place = PeerInRun(
        charter=charter, company=company, is_dialable=is_dialable, choices=planned.choices, link_bps=link_bps
    )
    training, transfer_s = charter.training, 8 * max(place.round_bytes) / link_bps if planned.room.link_bps else 0.0
    if training.round_seconds:
        return place, max(training.round_seconds, transfer_s)
    by_steps = training.inner_steps * training.batch_size * training.sequence_length
    tokens = training.target_tokens / max(1, found.peers) or by_steps
    return place, tokens / found.tokens_per_s + transfer_s if found.tokens_per_s else 0.0


def _use(place: PeerInRun, round_s: float) -> list[str]:
    """The bytes of a round; and those of a day, if the pace is known."""
    sent, received = place.round_bytes
    said = [f"{place.among}, it sends {format_size(sent)} and receives {format_size(received)} a round"]
    if round_s:
        day, voting = place.daily(round_s), replace(place, votes=True).daily(round_s)
        more = f"; if it comes to vote, the disk grows by {format_size(voting.growth_bytes)}" if voting != day else ""
        said.append(day.sentence + place.once + more)
    if not place.is_dialable:
        return [*said, "it owns no chunks of the all-reduce, since nobody can dial it"]
    percent = max(1, round(100 * place.owned))
    share = f"these figures are for {percent} % of them" if place.owned else "faster peers own them today"
    return [*said, f"it may own chunks of the all-reduce: {share}, and it carries more as peers behind NAT join"]


def _carried(rate_bps: float) -> str:
    return "more than 1 Gbit/s" if rate_bps >= _FAST_BPS else format_mbit_s(rate_bps)


def start_preflight(options: PeerOptions, node: NodeConfig) -> PreflightProcess:
    """Starts the process that looks at the run, and later becomes this node."""
    assert node.run_id is not None, "an invite names its run"
    text = () if options.data is None else (options.data, *copy_locations(options.folder))
    return PreflightProcess(node, (*text, *filter(None, [options.cluster])))


def enter(
    options: PeerOptions, node: NodeConfig, scout: PreflightProcess, device: Device, plan: Planned, screen: Screen
) -> NodeConfig:
    """The node's settings with its jurisdiction or passport. Ends the command if the user declines.

    Raises:
        TapestryError: the peer cannot work here; nothing of the model was downloaded.
    """
    with screen.console.status("looking for the run, and trying this machine's link"):
        found = scout.found()
    founding = Run(files.read(options.folder / CHARTER_NAME).charter)
    charter = asyncio.run(governed(founding, (), DiskStore(options.folder))).charter  # members may have closed the run
    cluster.check_run(options, charter)
    if charter.model.named_tensors and not (options.no_trainer or options.trainer or options.cluster):
        raise UsageError(
            f"the run {charter.run.name} trains a model of its founder's own: ask for the script, which calls "
            "swarm.join(INVITE) (docs/start/own-loop.md)"
        )
    if options.takes_corpora and not charter.data.corpora:
        raise UsageError(f"the run {charter.run.name} brings no text of its own: give --data, a folder with your text")
    if measured := [rate for rate in (found.up_bps, found.down_bps, node.upload_bps) if rate]:
        plan = replace(plan, room=replace(plan.room, link_bps=min(measured)))
    plan = replace(plan, is_returning=(options.folder / INVITE_NAME).exists() or bool(snapshot_rounds(options.folder)))
    screen.warn(check_fit(options.folder / CHARTER_NAME, plan))
    screen.warn((*found.notes, *(text for text, _ in (describe_event(found.clock) if found.clock else ()))))
    country = _jurisdiction(options, charter, screen) if options.passport is None and charter.admits_volunteers else ""
    for line in estimate_lines(options, charter, found, device, plan):
        screen.detail(line)
    consent.report_disk_wear(charter, plan, screen)
    lines, is_of_use = summarise_run(options, charter, found, plan)
    lines.append(consent.describe_public_data(options, found.peer_id, country))
    is_known = consent.agreement_file(options, screen).exists() and not (screen.is_detailed or options.name)
    for line in lines[:1] if is_known else lines:
        screen.say(line)
    if found.reachable is not None:
        screen.reach = found.reachable.how
        if found.reachable.how == "direct":
            node = msgspec.structs.replace(node, seen_host=found.reachable.host)
    consent.ask_for_consent(options, charter, plan, screen, is_of_use=is_of_use)
    replace_file(options.folder / INVITE_NAME, [_invite(options).encode()])
    if country:
        (options.folder / _KEPT).write_text(f"{country}\n")
        node = msgspec.structs.replace(node, jurisdiction=country)
    elif options.passport is None:
        passport = _passport(options, charter, found.peer_id, scout, screen)
        node = msgspec.structs.replace(node, jurisdiction=None, passport=str(passport.absolute()))
    # Weights in the Hugging Face cache help only while peers still have the results that lead on from them.
    is_young = found.round <= Run(charter).kept_rounds
    if charter.model.origin and options.adopt is None and is_young:
        write_initial_state_from_weights(
            find_cached_snapshot(charter.model.origin), charter.model, options.folder, screen.say
        )
    return node


def _invite(options: PeerOptions) -> str:
    assert options.invited is not None
    return encode(Invite(options.invited.run_id, options.invited.addresses[:MAX_ADDRESSES]))


def _jurisdiction(options: PeerOptions, charter: Charter, screen: Screen) -> str:
    """A volunteer's jurisdiction: stated, or else guessed. Reports it. Raises UsageError if the run has no such one."""
    code, because = _stated(options, charter, screen), ""
    if code is None:
        if (guess := _guess(options, charter)) is None:
            raise UsageError(f"say whose law applies to this machine: give --jurisdiction as {_choice(charter)}")
        code, because = guess.code, f": {guess.because}"
    screen.detail(f"the law of {named(code)} applies here{because} (--jurisdiction says another)")
    return code


def _stated(options: PeerOptions, charter: Charter, screen: Screen) -> str | None:
    """The jurisdiction that is typed, remembered, or answered in a terminal. Raises UsageError as `_jurisdiction`."""
    kept, has_text = options.folder / _KEPT, options.data or options.cluster
    # Without text a guess is only shown in the summary, so it is no answer for text that comes later.
    is_kept = kept.exists() and not (
        has_text and screen.can_ask and not consent.agreement_file(options, screen).exists()
    )
    code = options.country(charter.jurisdictions) or (kept.read_text().strip() if is_kept else "")
    if code:
        return _of_run(code, "--jurisdiction", charter)
    guess = _guess(options, charter)
    if not screen.can_ask or (guess and charter.admits_volunteers and not has_text):
        return None
    default = None if guess is None else guess.code
    if default == UNNAMED_JURISDICTION:
        screen.say(f"{default} means that you name no country; text that must stay in a country cannot be used then")
    question = "whose law applies here? Type a country" + (f" [{named(default)}]" if default else "")
    while True:
        answer = str(typer.prompt(question, default=default, show_default=False, err=options.as_json))
        try:
            return _of_run(code_of(answer, "country", charter.jurisdictions), "your country", charter)
        except UsageError as error:
            screen.warn([str(error)])


def _guess(options: PeerOptions, charter: Charter) -> jurisdiction.JurisdictionGuess | None:
    sets = read_policy(options.policy or options.data / POLICY_NAME).datasets if options.data else ()
    return jurisdiction.guess_jurisdiction(
        charter, [each.residency for each in sets if each.residency != UNNAMED_JURISDICTION]
    )


def _of_run(code: str, option: str, charter: Charter) -> str:
    if code not in charter.jurisdictions:
        raise UsageError(f"{named(code)} is none of the run's jurisdictions: give {option} as {_choice(charter)}")
    return code


def _choice(charter: Charter) -> str:
    codes = sorted(charter.jurisdictions)
    return f"one of {listed(codes)}" if len(codes) <= _MAX_LISTED else "a country's name or ISO 3166 code"


def _passport(options: PeerOptions, charter: Charter, me: str, scout: PreflightProcess, screen: Screen) -> Path:
    """The passport that a member has signed for this peer. Waits until there is one."""
    path, codes = options.folder / PASSPORT_NAME, charter.jurisdictions
    if not path.exists() or (kept := passports.read(path).payload).peer_id != me or unix_s() >= kept.expires:
        invite = _invite(options)
        code = codes[0] if len(codes) == 1 and options.jurisdiction is None else _stated(options, charter, screen)
        rest = " and your country for COUNTRY" if code is None else f"; it puts this machine in {named(code)}"
        screen.say(f"members let peers into this run: send one this line. They type their key file for KEY{rest}")
        screen.say(f"tapestry admit {me} --invite {invite} --identity KEY --jurisdiction {code or 'COUNTRY'}")
        screen.say("waiting until a member has typed it; Ctrl+C stops, and the same line waits on")
        scout.wait_for_passport()
    signed = passports.read(path).payload.jurisdiction
    screen.say(f"the law of {named(signed)} applies here, as the member's passport says")
    if (typed := options.country(codes)) not in (None, signed):
        screen.warn([f"--jurisdiction {typed} has no effect: the member's passport says {signed}"])
    return path
