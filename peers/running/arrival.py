"""From an invite to a peer that can start: looks at the run, compares the machine with it, and asks the user.

Nothing of the model is fetched here. A peer that could not work is refused, with advice.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from peers.machine.accelerator import Device, find
from peers.machine.needs import Choices, needs_of
from peers.machine.resources import room_here
from peers.running import jurisdiction as jurisdictions
from peers.running import outlook
from peers.running.outlook import Outlook
from peers.running.taking_part import Settings
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.documents import read_document
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import PassportError, UsageError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from swarm.node.paths import CHARTER_NAME, IDENTITY_NAME
from swarm.node.scouting import PASSPORT_NAME, Found, Scout, ScoutConfig
from swarm.sovereignty.policy import POLICY_NAME, read_policy

_MOST_LISTED = 12
"""Most jurisdictions that an error message lists."""


@dataclass(frozen=True, kw_only=True)
class Wishes:
    """A volunteer's options besides the invite."""

    state: Path
    data: Path | None
    jurisdiction: str | None
    max_rounds: int | None
    upload_bps: int
    """Upload limit in bits per second; 0 for none."""


@dataclass(frozen=True)
class Person:
    """The user at the terminal. Without a terminal nobody is asked, and `tell` reports the assumed answers."""

    tell: Callable[[str], None]
    agrees: Callable[[str], bool]
    """Asks a question whose usual answer is "yes"."""
    asks_code: Callable[[str, str], str]
    """Asks for a jurisdiction. Takes the question and the usual answer, which may be empty."""


def scout_for(invite: Invite, wishes: Wishes, lock_fd: int) -> Scout:
    """Starts a scout that looks at the run. `lock_fd` is the state folder's lock."""
    Identity.load_or_make(wishes.state / IDENTITY_NAME)  # before scout and peer would each make an identity
    config = ScoutConfig(join=invite.addresses, run_id=invite.run_id, state=str(wishes.state.absolute()))
    return Scout(config, () if wishes.data is None else (wishes.data,), lock_fd)


def arrive(invite: Invite, wishes: Wishes, person: Person, scout: Scout) -> Settings | None:
    """The settings of the peer; None if the user declines.

    Raises:
        TapestryError: the peer cannot work here; the message says what would help.
    """
    state = wishes.state
    device = find(  # while the scout looks, since an accelerator takes seconds to start
        shown=() if wishes.data is None else (wishes.data,)
    )
    found = scout.found()
    charter = files.read(state / CHARTER_NAME).charter
    if wishes.data is None and not charter.data.corpora:
        raise UsageError(
            f"the run {charter.run.name} brings no text of its own: give --data, a folder with text that you may share "
            "what a model learns from"
        )
    prospect = _outlook(charter, found, device, wishes)
    if 0 < wishes.upload_bps < prospect.needs.least_link_bps:
        least = prospect.needs.least_link_bps / 1e6
        raise UsageError(f"--upload-limit: rounds do not wait for a peer that sends less than {least:.2g} Mbit/s")
    outlook.check(prospect)
    for line in outlook.lines(prospect):
        person.tell(line)
    if not person.agrees("take part?"):
        return None
    code = _jurisdiction(charter, wishes, person) if charter.admits_volunteers else None
    passport = None if charter.admits_volunteers else _passport(invite, state, person, scout)
    if charter.model.origin:
        _bring_cached(charter, found, state, person)
    return Settings(
        join=invite.addresses,
        data=wishes.data,
        state=state,
        jurisdiction=code,
        passport=passport,
        max_rounds=wishes.max_rounds,
        run_id=invite.run_id,
        upload_bps=wishes.upload_bps,
    )


def _bring_cached(charter: Charter, found: Found, state: Path, person: Person) -> None:
    """Takes the adopted model from the Hugging Face cache, while peers still have the results that lead on from it."""
    from peers.models.brought import bring
    from peers.models.hub import cached
    from swarm.state.run import Run

    if found.round <= Run(charter).kept_rounds:
        bring(cached(charter.model.origin), state, person.tell)


def _outlook(charter: Charter, found: Found, device: Device, wishes: Wishes) -> Outlook:
    room = room_here(wishes.state, device, device.count)
    measured = [rate for rate in (found.up_bps, found.down_bps, wishes.upload_bps) if rate]
    return Outlook(
        charter=charter,
        needs=needs_of(charter, Choices(devices=device.count, on_accelerator=device.kind != "cpu")),
        room=replace(room, link_bps=min(measured)) if measured else room,
        device=device,
        found=found,
        state=wishes.state,
        brings_data=wishes.data is None,
    )


def _jurisdiction(charter: Charter, wishes: Wishes, person: Person) -> str:
    """The jurisdiction: typed, remembered, or guessed and reported. Raises UsageError if the run does not have it."""
    known = wishes.jurisdiction or jurisdictions.remembered(wishes.state)
    codes = sorted(code for region in charter.regions for code in region.jurisdictions)
    if known is None:
        guess = jurisdictions.guess(charter, _residency(wishes.data))
        known = person.asks_code(
            "whose law applies here, as a two-letter code such as DE?", "" if guess is None else guess.code
        ).upper()
        if guess is not None and known == guess.code:
            person.tell(f"the law of {known} applies here: {guess.because} (--jurisdiction says another)")
    if known not in codes:
        named = f"{known} is none of the run's jurisdictions" if known else "say whose law applies to this machine"
        choice = f"one of {', '.join(codes)}" if len(codes) <= _MOST_LISTED else "a two-letter ISO 3166 code such as DE"
        raise UsageError(f"{named}: --jurisdiction, {choice}")
    jurisdictions.remember(wishes.state, known)
    return known


def _residency(data: Path | None) -> tuple[str, ...]:
    """The jurisdictions in which the policy keeps the data; empty without a policy."""
    if data is None or not (data / POLICY_NAME).exists():
        return ()
    codes = (dataset.residency for dataset in read_policy(data / POLICY_NAME).datasets)
    return tuple(code for code in codes if code != UNNAMED_JURISDICTION)


def _passport(invite: Invite, state: Path, person: Person, scout: Scout) -> Path:
    """The passport that a member has signed for this peer. Waits until there is one."""
    path = state / PASSPORT_NAME
    if path.exists():
        signed = passports.decode(read_document(path, passports.MAX_PASSPORT_BYTES, PassportError))
        if unix_s() < signed.payload.expires:
            return path
    me = Identity.load(state / IDENTITY_NAME).peer_id
    person.tell("members let peers into this run; send one of them this line, with their key file and your country:")
    person.tell(f"tapestry admit {me} --invite {encode(invite)} --identity KEY --jurisdiction CC")
    person.tell("waiting until a member has typed it; Ctrl+C stops, and the same line waits on")
    scout.wait_for_passport()
    return path
