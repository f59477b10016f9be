"""The steps that an invite adds to a start: a look at the run, one question, and a jurisdiction or a passport."""

from dataclasses import replace
from pathlib import Path

import msgspec
import typer

from peers.data.shards.own import places_of
from peers.machine.accelerator import Device
from peers.machine.fit import Planned, check_fit
from peers.models.brought import bring
from peers.models.hub import cached
from peers.running import estimate, jurisdiction
from peers.running.checks import read_passport
from peers.running.options import Options
from peers.running.screen import Screen
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.net.invite import encode
from swarm.node.auxiliary import require_clock
from swarm.node.config import NodeConfig
from swarm.node.paths import CHARTER_NAME
from swarm.node.scouting import PASSPORT_NAME, ScoutProcess
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.state.run import Run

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
    found = scout.found()
    charter = files.read(options.folder / CHARTER_NAME).charter
    if options.no_trainer:
        require_clock(charter)
    elif options.data is None and not charter.data.corpora:
        raise UsageError(f"the run {charter.run.name} brings no text of its own: give --data, a folder with your text")
    if measured := [rate for rate in (found.up_bps, found.down_bps, node.upload_bps) if rate]:
        plan = replace(plan, room=replace(plan.room, link_bps=min(measured)))
    screen.warn(check_fit(options.folder / CHARTER_NAME, plan))
    for line in estimate.lines(options, charter, found, device, plan):
        screen.say(line)
    if found.reachable is not None:
        screen.reach = found.reachable.how
        if found.reachable.how == "direct":
            node = msgspec.structs.replace(node, seen_host=found.reachable.host)
    if screen.asks and not typer.confirm("take part?", default=True, err=options.as_json):
        raise typer.Exit
    if options.passport is None and charter.admits_volunteers:
        node = msgspec.structs.replace(node, jurisdiction=_jurisdiction(options, charter, screen))
    elif options.passport is None:
        passport = _passport(options, found.peer_id, scout, screen)
        node = msgspec.structs.replace(node, jurisdiction=None, passport=str(passport.absolute()))
    # Weights in the Hugging Face cache help only while peers still have the results that lead on from them.
    if charter.model.origin and options.adopt is None and found.round <= Run(charter).kept_rounds:
        bring(cached(charter.model.origin), options.folder, screen.say)
    return node


def _jurisdiction(options: Options, charter: Charter, screen: Screen) -> str:
    """The jurisdiction: typed, remembered, or guessed and reported. Raises UsageError if the run does not have it."""
    kept = options.folder / "jurisdiction"
    known = options.country or (kept.read_text().strip() if kept.exists() else None)
    codes = sorted(code for region in charter.regions for code in region.jurisdictions)
    if known is None:
        sets = read_policy(options.policy or options.data / POLICY_NAME).datasets if options.data else ()
        guess = jurisdiction.guess(charter, [each.residency for each in sets if each.residency != UNNAMED_JURISDICTION])
        known = "" if guess is None else guess.code
        if screen.asks:
            question = "whose law applies here, as a two-letter code such as DE?"
            known = str(typer.prompt(question, default=known, err=options.as_json)).upper()
        if guess is not None and known == guess.code:
            screen.say(f"the law of {known} applies here: {guess.because} (--jurisdiction says another)")
    if known not in codes:
        named = f"{known} is none of the run's jurisdictions" if known else "say whose law applies to this machine"
        choice = f"one of {', '.join(codes)}" if len(codes) <= _MOST_LISTED else "a two-letter ISO 3166 code such as DE"
        raise UsageError(f"{named}: --jurisdiction, {choice}")
    kept.write_text(f"{known}\n")
    return known


def _passport(options: Options, me: str, scout: ScoutProcess, screen: Screen) -> Path:
    """The passport that a member has signed for this peer. Waits until there is one."""
    assert options.invited is not None
    path, invite = options.folder / PASSPORT_NAME, encode(options.invited)
    if not path.exists() or (kept := read_passport(path)).peer_id != me or unix_s() >= kept.expires:
        screen.say("members let peers into this run; send one of them this line, with their key file and your country:")
        screen.say(f"tapestry admit {me} --invite {invite} --identity KEY --jurisdiction {options.country or 'CC'}")
        screen.say("waiting until a member has typed it; Ctrl+C stops, and the same line waits on")
        scout.wait_for_passport()
    if options.country not in (None, signed := read_passport(path).jurisdiction):
        screen.warn([f"--jurisdiction {options.country} has no effect: the member's passport says {signed}"])
    return path
