"""Starts by an invite: shows the run and its cost, and asks for consent and a jurisdiction or a passport."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import typer

from peers.data.shards.own import places_of
from peers.machine.accelerator import Device
from peers.machine.daily import PeerInRun, RunPeers
from peers.machine.fit import Planned, check_fit, frozen_in_words
from peers.machine.wear import HOME_BPS
from peers.models.hub import cached
from peers.models.resolver import Hub
from peers.models.state0_file import state0_from_weights
from peers.running import cluster, consent, jurisdiction, messages
from peers.running.messages import sentences
from peers.running.options import Options
from peers.running.screen import Screen
from peers.terminal.figures import in_bytes, in_mbit_s, in_words
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.countries import code_of, listed, named
from swarm.charter.manifest import Charter, Training
from swarm.charter.model import Model
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.discovery.charters import governed
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, Found, PreflightProcess
from swarm.printable import printable
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.storage.disk import replace_file
from swarm.storage.store import DiskStore, snapshot_rounds

_AUXILIARY = "this machine will be an auxiliary peer: it averages, may vote and keeps the model, and trains nothing"
_FAST_BPS = 1e9
"""A short trial cannot measure links faster than this."""
_LEAST_BPS = 8_000.0
"""Assumed speed of a link that carried nothing in the trial."""
_KEPT = "jurisdiction"
"""The file in the state folder that remembers a volunteer's answer."""
_MOST_LISTED = 12
"""Most jurisdictions that an error message lists."""


def estimate_lines(options: Options, charter: Charter, found: Found, device: Device, planned: Planned) -> Sequence[str]:
    """The lines that a user reads before the question."""
    needs = planned.needs(charter)
    text = "your text, which never leaves it" if options.data else "text that the run brings"
    several = "" if planned.choices.ranks == 1 else f"{planned.choices.ranks} x "
    whose = "each GPU's" if several else "the GPU's"
    gpu = f", {in_bytes(needs.accelerator_bytes)} of {whose}" if needs.accelerator_bytes else ""
    corpora = charter.data.corpora if options.takes_corpora else ()
    text_bytes = min(sum(each.bytes for each in corpora), options.data_disk * 1e9)
    disk = f"{in_bytes(needs.disk_bytes + text_bytes)} of disk in {options.folder}"
    shared = f"a shared model of {in_words(needs.parameters)} parameters"
    if frozen := charter.model.adapter.frozen_parameters:
        shared = f"a shared adapter of {in_words(needs.parameters)} parameters on {in_words(frozen)} frozen ones"
    link = f"the link carries {_carried(found.up_bps)} up and {_carried(found.down_bps)} down"
    work = _AUXILIARY if options.no_trainer else f"this machine will train on {text}, with {several}{device.name}"
    if options.cluster is not None:
        work = f"this machine will be the gateway of your cluster's job in {options.cluster}, and reads no text"
        if options.data is None:
            work += "; without --data, that text counts as open"
    return (
        f"{charter.run.name}: {shared}; {_others(found)}",
        work,
        f"it takes up to {in_bytes(needs.memory_bytes)} of memory{gpu}, and {disk}",
        *([] if needs.frozen is None else [frozen_in_words(needs.frozen)]),
        *_frozen(charter.model, found, planned),
        *found.notes,
        *([] if found.reachable is None else [messages.sentence(found.reachable)[0]]),
        *_use(charter, found, planned),
        *([link] if found.up_bps else []),
        *(text for text, _ in ([] if found.clock is None else sentences(found.clock))),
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
    others = RunPeers(trainers=found.peers, auxiliary=found.auxiliary, dialable=found.dialable)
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
    percent = max(1, round(100 * place.owned))
    share = f"these figures are for {percent} % of them" if place.owned else "faster peers own them today"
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


def start_scout(options: Options, node: NodeConfig) -> PreflightProcess:
    """Starts the process that looks at the run, and later becomes this node."""
    assert node.run_id is not None, "an invite names its run"
    text = () if options.data is None else (options.data, *places_of(options.folder))
    return PreflightProcess(node, (*text, *filter(None, [options.cluster])))


def enter(
    options: Options, node: NodeConfig, scout: PreflightProcess, device: Device, plan: Planned, screen: Screen
) -> NodeConfig:
    """The node's settings with its jurisdiction or passport. Ends the command if the user declines.

    Raises:
        TapestryError: the peer cannot work here; nothing of the model was downloaded.
    """
    screen.say("looking for the run, and trying this machine's link", "dim")
    found = scout.found()
    founding = Run(files.read(options.folder / CHARTER_NAME).charter)
    charter = asyncio.run(governed(founding, (), DiskStore(options.folder))).charter  # members may have closed the run
    cluster.check_run(options, charter)
    if charter.model.named_tensors and not (options.no_trainer or options.trainer or options.cluster):
        raise UsageError(
            f"the run {charter.run.name} trains a model of its founder's own: ask for the script, which calls "
            "swarm.join(INVITE) (docs/loops.md)"
        )
    if options.takes_corpora and not charter.data.corpora:
        raise UsageError(f"the run {charter.run.name} brings no text of its own: give --data, a folder with your text")
    if measured := [rate for rate in (found.up_bps, found.down_bps, node.upload_bps) if rate]:
        plan = replace(plan, room=replace(plan.room, link_bps=min(measured)))
    plan = replace(plan, is_returning=(options.folder / INVITE_NAME).exists() or bool(snapshot_rounds(options.folder)))
    screen.warn(check_fit(options.folder / CHARTER_NAME, plan))
    for line in (*estimate_lines(options, charter, found, device, plan), screen.how_to_stop):
        screen.say(line)
    consent.tell(charter, plan, screen)
    for line in consent.public_lines(options.folder, options.name, found.peer_id):
        screen.say(line)
    if found.reachable is not None:
        screen.reach = found.reachable.how
        if found.reachable.how == "direct":
            node = msgspec.structs.replace(node, seen_host=found.reachable.host)
    consent.ask(options, charter, plan, screen)
    replace_file(options.folder / INVITE_NAME, [_invite(options).encode()])
    if options.passport is None and charter.admits_volunteers:
        node = msgspec.structs.replace(node, jurisdiction=_jurisdiction(options, charter, screen))
    elif options.passport is None:
        passport = _passport(options, charter, found.peer_id, scout, screen)
        node = msgspec.structs.replace(node, jurisdiction=None, passport=str(passport.absolute()))
    # Weights in the Hugging Face cache help only while peers still have the results that lead on from them.
    is_young = found.round <= Run(charter).kept_rounds
    if charter.model.origin and not charter.model.is_adapter and options.adopt is None and is_young:
        state0_from_weights(cached(charter.model.origin), options.folder, screen.say)
    return node


def _invite(options: Options) -> str:
    assert options.invited is not None
    return encode(Invite(options.invited.run_id, options.invited.addresses[:MAX_ADDRESSES]))


def _jurisdiction(options: Options, charter: Charter, screen: Screen) -> str:
    """A volunteer's jurisdiction: stated, or else guessed. Reports it. Raises UsageError if the run has no such one."""
    code, because = _stated(options, charter, screen), ""
    if code is None:
        if (guess := _guess(options, charter)) is None:
            raise UsageError(f"say whose law applies to this machine: give --jurisdiction as {_choice(charter)}")
        code, because = guess.code, f": {guess.because}"
    screen.say(f"the law of {named(code)} applies here{because} (--jurisdiction says another)")
    (options.folder / _KEPT).write_text(f"{code}\n")
    return code


def _stated(options: Options, charter: Charter, screen: Screen) -> str | None:
    """The jurisdiction that is typed, remembered, or answered in a terminal. Raises UsageError as `_jurisdiction`."""
    kept = options.folder / _KEPT
    code = options.country(charter.jurisdictions) or (kept.read_text().strip() if kept.exists() else "")
    if code:
        return _of_run(code, "--jurisdiction", charter)
    if not screen.asks:
        return None
    guess = _guess(options, charter)
    default = None if guess is None else guess.code
    if default == UNNAMED_JURISDICTION:
        screen.say(f"{default} means that you name no country; text that must stay in a country cannot be used then")
    question = "whose law applies here? Type a country's name or code" + (f" [{named(default)}]" if default else "")
    while True:
        answer = str(typer.prompt(question, default=default, show_default=False, err=options.as_json))
        try:
            return _of_run(code_of(answer, "country", charter.jurisdictions), "your country", charter)
        except UsageError as error:
            screen.warn([str(error)])


def _guess(options: Options, charter: Charter) -> jurisdiction.Guess | None:
    sets = read_policy(options.policy or options.data / POLICY_NAME).datasets if options.data else ()
    return jurisdiction.guess(charter, [each.residency for each in sets if each.residency != UNNAMED_JURISDICTION])


def _of_run(code: str, option: str, charter: Charter) -> str:
    if code not in charter.jurisdictions:
        raise UsageError(f"{named(code)} is none of the run's jurisdictions: give {option} as {_choice(charter)}")
    return code


def _choice(charter: Charter) -> str:
    codes = sorted(charter.jurisdictions)
    return f"one of {listed(codes)}" if len(codes) <= _MOST_LISTED else "a country's name or ISO 3166 code"


def _passport(options: Options, charter: Charter, me: str, scout: PreflightProcess, screen: Screen) -> Path:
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
