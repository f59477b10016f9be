"""The steps that an invite adds to a start: a look at the run, one question, and a jurisdiction or a passport."""

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec
import typer

from peers.data.shards.own import places_of
from peers.machine.accelerator import Device
from peers.machine.fit import Planned, check_fit
from peers.models.hub import cached
from peers.models.state0_file import state0_from_weights
from peers.running import consent, estimate, jurisdiction, public_name
from peers.running.checks import read_passport
from peers.running.options import Options
from peers.running.screen import Screen
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.countries import code_of, listed, named
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.auxiliary import require_clock
from swarm.node.discovery.charters import governed
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, ScoutProcess
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.storage.disk import replace_file
from swarm.storage.store import DiskStore

_KEPT = "jurisdiction"
"""The file in the state folder that remembers a volunteer's answer."""
_MOST_LISTED = 12
"""Most jurisdictions that an error message lists."""


def start_scout(options: Options, node: NodeConfig) -> ScoutProcess:
    """Starts the process that looks at the run, and later becomes this node."""
    assert node.run_id is not None, "an invite names its run"
    return ScoutProcess(node, () if options.data is None else (options.data, *places_of(options.folder)))


def enter(
    options: Options, node: NodeConfig, scout: ScoutProcess, device: Device, plan: Planned, screen: Screen
) -> NodeConfig:
    """The node's settings with its jurisdiction or passport. Ends the command if the user declines.

    Raises:
        TapestryError: the peer cannot work here; nothing of the model was downloaded.
    """
    screen.say("looking for the run, and trying this machine's link", "dim")
    found = scout.found()
    founding = Run(files.read(options.folder / CHARTER_NAME).charter)
    charter = asyncio.run(governed(founding, (), DiskStore(options.folder))).charter  # members may have closed the run
    if options.no_trainer:
        require_clock(charter)
    elif options.data is None and not charter.data.corpora:
        raise UsageError(f"the run {charter.run.name} brings no text of its own: give --data, a folder with your text")
    if measured := [rate for rate in (found.up_bps, found.down_bps, node.upload_bps) if rate]:
        plan = replace(plan, room=replace(plan.room, link_bps=min(measured)))
    screen.warn(check_fit(options.folder / CHARTER_NAME, plan))
    for line in estimate.lines(options, charter, found, device, plan):
        screen.say(line)
    consent.tell(charter, plan, screen)
    for line in public_name.told(options.folder, options.name, found.peer_id, charter):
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


def _passport(options: Options, charter: Charter, me: str, scout: ScoutProcess, screen: Screen) -> Path:
    """The passport that a member has signed for this peer. Waits until there is one."""
    path, codes = options.folder / PASSPORT_NAME, charter.jurisdictions
    if not path.exists() or (kept := read_passport(path)).peer_id != me or unix_s() >= kept.expires:
        invite = _invite(options)
        code = codes[0] if len(codes) == 1 and options.jurisdiction is None else _stated(options, charter, screen)
        rest = " and your country for COUNTRY" if code is None else f"; it puts this machine in {named(code)}"
        screen.say(f"members let peers into this run: send one this line. They type their key file for KEY{rest}")
        screen.say(f"tapestry admit {me} --invite {invite} --identity KEY --jurisdiction {code or 'COUNTRY'}")
        screen.say("waiting until a member has typed it; Ctrl+C stops, and the same line waits on")
        scout.wait_for_passport()
    signed = read_passport(path).jurisdiction
    screen.say(f"the law of {named(signed)} applies here, as the member's passport says")
    if (typed := options.country(codes)) not in (None, signed):
        screen.warn([f"--jurisdiction {typed} has no effect: the member's passport says {signed}"])
    return path
