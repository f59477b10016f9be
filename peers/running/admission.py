"""Obtains what a peer needs to be admitted to a run: a jurisdiction, or a passport.

A volunteer only states its *jurisdiction*, the country whose law applies to it. Any other peer waits for a member to
sign its passport, which names the jurisdiction. The *preflight* process, which has fetched the run's charter, stays
connected to the run and receives that passport.
"""

from pathlib import Path

import typer

from peers.running import consent, jurisdiction
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from swarm.charter import passport as passports
from swarm.charter.countries import code_of, format_countries, format_country
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, PreflightProcess
from swarm.sovereignty.policy import POLICY_NAME, read_policy

_JURISDICTION_FILE = "jurisdiction"
"""The file in the state folder that remembers a volunteer's answer."""
_MAX_LISTED_JURISDICTIONS = 12


def encode_invite(options: PeerOptions) -> str:
    assert options.invited is not None
    return encode(Invite(options.invited.run_id, options.invited.addresses[:MAX_ADDRESSES]))


def choose_jurisdiction(options: PeerOptions, charter: Charter, screen: Screen) -> str:
    """Return and report a volunteer's jurisdiction, as the user has stated it or else as guessed.

    Raises:
        UsageError: It cannot be guessed, or the run does not have it.
    """
    code = _stated_jurisdiction(options, charter, screen)
    reason = ""
    if code is None:
        guess = _guess_jurisdiction(options, charter)
        if guess is None:
            raise UsageError(f"say whose law applies to this machine: give --jurisdiction as {_valid_answers(charter)}")
        code = guess.code
        reason = f": {guess.because}"
    screen.detail(f"the law of {format_country(code)} applies here{reason} (--jurisdiction says another)")
    return code


def _stated_jurisdiction(options: PeerOptions, charter: Charter, screen: Screen) -> str | None:
    """Return the jurisdiction that is typed, remembered, or answered in a terminal, or None if a guess has to do."""
    saved_file = options.folder / _JURISDICTION_FILE
    has_text = options.data or options.cluster
    # For a peer without text, the saved code may be a mere guess. That is no answer for text that is added later.
    must_ask_again = has_text and screen.can_ask and not consent.agreement_file(options, screen).exists()

    code = options.country(charter.jurisdictions)
    if not code and saved_file.exists() and not must_ask_again:
        code = saved_file.read_text(encoding="utf-8").strip()
    if code:
        return _require_jurisdiction_of_run(code, "--jurisdiction", charter)

    guess = _guess_jurisdiction(options, charter)
    is_guess_enough = guess and charter.admits_volunteers and not has_text
    if not screen.can_ask or is_guess_enough:
        return None

    default = None if guess is None else guess.code
    if default == UNNAMED_JURISDICTION:
        screen.print(f"{default} means that you name no country; text that must stay in a country cannot be used then")
    question = "whose law applies here? Type a country"
    if default:
        question += f" [{format_country(default)}]"
    while True:
        answer = str(typer.prompt(question, default=default, show_default=False, err=options.as_json))
        try:
            code = code_of(answer, "country", charter.jurisdictions)
            return _require_jurisdiction_of_run(code, "your country", charter)
        except UsageError as error:
            screen.warn([str(error)])


def _guess_jurisdiction(options: PeerOptions, charter: Charter) -> jurisdiction.JurisdictionGuess | None:
    datasets = read_policy(options.policy or options.data / POLICY_NAME).datasets if options.data else ()
    residencies = [dataset.residency for dataset in datasets if dataset.residency != UNNAMED_JURISDICTION]
    return jurisdiction.guess_jurisdiction(charter, residencies)


def _require_jurisdiction_of_run(code: str, option: str, charter: Charter) -> str:
    if code not in charter.jurisdictions:
        raise UsageError(
            f"{format_country(code)} is none of the run's jurisdictions: give {option} as {_valid_answers(charter)}"
        )
    return code


def _valid_answers(charter: Charter) -> str:
    codes = sorted(charter.jurisdictions)
    if len(codes) <= _MAX_LISTED_JURISDICTIONS:
        return f"one of {format_countries(codes)}"
    return "a country's name or ISO 3166 code"


def obtain_passport(
    options: PeerOptions, charter: Charter, peer_id: str, preflight: PreflightProcess, screen: Screen
) -> Path:
    """Return the file of the passport that a member has signed for this peer, and wait for one if there is none."""
    path = options.folder / PASSPORT_NAME
    codes = charter.jurisdictions
    if not _is_valid_passport(path, peer_id):
        invite = encode_invite(options)
        if len(codes) == 1 and options.jurisdiction is None:
            code = codes[0]
        else:
            code = _stated_jurisdiction(options, charter, screen)
        hint = " and your country for COUNTRY" if code is None else f"; it puts this machine in {format_country(code)}"
        screen.print(f"members let peers into this run: send one this line. They type their key file for KEY{hint}")
        screen.print(f"tapestry admit {peer_id} --invite {invite} --identity KEY --jurisdiction {code or 'COUNTRY'}")
        screen.print("waiting until a member has typed it; Ctrl+C stops, and the same line waits on")
        preflight.wait_for_passport()

    signed_code = passports.read(path).payload.jurisdiction
    screen.print(f"the law of {format_country(signed_code)} applies here, as the member's passport says")
    typed_code = options.country(codes)
    if typed_code not in (None, signed_code):
        screen.warn([f"--jurisdiction {typed_code} has no effect: the member's passport says {signed_code}"])
    return path


def _is_valid_passport(path: Path, peer_id: str) -> bool:
    """Return whether the file holds an unexpired passport for this peer. Its signature is left to the node."""
    if not path.exists():
        return False
    passport = passports.read(path).payload
    return passport.peer_id == peer_id and unix_s() < passport.expires


def remember_jurisdiction(state: Path, code: str) -> None:
    """Save a volunteer's jurisdiction for later starts. Raises OSError."""
    (state / _JURISDICTION_FILE).write_text(f"{code}\n", encoding="utf-8")
