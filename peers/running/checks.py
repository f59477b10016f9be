"""Finds everything that is missing before a peer starts, and reports it in one message, with text to paste.

Checks only options and small files, and loads nothing slow. The node later checks what depends on the run's charter.
"""

import shlex
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from peers.data.policy_help import missing_policy_error, policy_errors, policy_text, unlabelled_error
from peers.machine.trainer_options import TRAINER_OPTIONS
from peers.running.cluster import folder_errors
from peers.running.options import (
    PeerOptions,
    checkpoint_bytes,
    memory_limit_bytes,
    monthly_bytes,
    parse_display_name,
    parse_sandbox_level,
)
from swarm.charter import passport as passports
from swarm.charter import restart
from swarm.charter.countries import named
from swarm.charter.documents import read_document
from swarm.clock import unix_s
from swarm.errors import CharterError, IdentityError, PassportError, TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import parse_join_address, parse_listen_address
from swarm.net.offered import parse_announced
from swarm.sovereignty.policy import POLICY_NAME

_OF_TRAINERS = ("data", "policy", "data_disk", "sink", "trainer", "device", "devices", *TRAINER_OPTIONS, "sandbox")
_NOT_OF_GATEWAYS = ("trainer", "no_trainer", "data_disk", "hours", "monthly_gb", "device", "devices", *TRAINER_OPTIONS)


def check_ready(typed: PeerOptions) -> list[str]:
    """Refuses options with which no peer can start. Returns warnings.

    Raises:
        TapestryError: the first cause's type, with all causes in the message. Text to paste is in the notes.
    """
    of_gateway = ("threads", "device") if typed.device == "cpu" else ("threads",)
    if typed.cluster and (given := _given(typed, (name for name in _NOT_OF_GATEWAYS if name not in of_gateway))):
        raise UsageError(f"with --cluster your job decides how and when it trains: leave out {', '.join(given)}")
    if typed.no_trainer and (given := _given(typed, _OF_TRAINERS)):
        raise UsageError(f"--no-trainer trains nothing: leave out {', '.join(given)}")
    if checkpoint_bytes(typed.checkpoint_disk) is not None and not typed.no_trainer:
        raise UsageError("--checkpoint-disk is for an auxiliary peer: add --no-trainer, or keep more --checkpoints")
    if typed.machine == "shared" and (given := _given(typed, ("trainer", "cluster", "no_trainer"))):
        raise UsageError(f"--machine shared is for the built-in trainer: leave it out, or {given[0]}")
    parse_display_name(typed.name)
    memory_limit_bytes(typed.memory_gb)
    monthly_bytes(typed.monthly_gb)
    _check_memory_mode(typed)
    causes = [*_addresses(typed), *_credentials(typed), *_data(typed), *folder_errors(typed)]
    if not causes:
        parse_trainer_command(typed.trainer)
        parse_sandbox_level(typed.sandbox)
        if typed.restart is not None:
            restart.decode(read_document(typed.restart, restart.MAX_RESTART_BYTES, CharterError))
        return _check_together(typed)
    if not typed.invited and (len(causes) > 1 or typed.data is None):
        causes += _likely_next(typed)
    first, notes = causes[0], [note for cause in causes for note in getattr(cause, "__notes__", ())]
    if len(causes) > 1:
        numbered = (f"({number}) {cause}" for number, cause in enumerate(causes, 1))
        first.args = (f"{len(causes)} things are missing or wrong: {'; '.join(numbered)}",)
    first.__notes__ = notes
    raise first


def _given(typed: PeerOptions, names: Iterable[str]) -> list[str]:
    """The flags of those options that differ from their defaults."""
    names = (name for name in names if (name, typed.threads) != ("threads", 1))  # releases took that anywhere
    return [
        f"--{name.replace('_', '-')}" for name in names if getattr(typed, name) not in (getattr(PeerOptions, name), [])
    ]


def _check_memory_mode(typed: PeerOptions) -> None:
    if typed.memory_mode == "auto":
        return
    if typed.trainer:
        raise UsageError("--memory-mode is for the built-in trainer: your script holds its model as it likes")
    if typed.memory_mode != "float32" and typed.split == "parts":
        raise UsageError(f"--split parts shards float32 weights: leave it out, or --memory-mode {typed.memory_mode}")
    if typed.memory_mode == "streamed" and typed.device == "cpu":
        raise UsageError(
            "--memory-mode streamed passes layers through an accelerator: on a CPU, lean takes least memory"
        )
    if typed.memory_mode == "streamed" and (typed.devices or 1) > 1:
        raise UsageError("--memory-mode streamed uses one accelerator: leave out --devices")


def _check_together(typed: PeerOptions) -> list[str]:
    """Refuses options that make no sense with others, or returns warnings about them."""
    for option, value in (("--trainer", typed.trainer), ("--policy", typed.policy), ("--sink", typed.sink)):
        if value and typed.data is None:
            raise UsageError(f"{option} is for text of your own, with a policy: give --data as well")
    built_in = (name for name in TRAINER_OPTIONS if name != "threads" or typed.devices in (None, 1))  # ranks share them
    idle = [f"{option} has no effect with --trainer" for option in _given(typed, built_in) if typed.trainer]
    if typed.data is not None and typed.data_disk != PeerOptions.data_disk:
        idle.append("--data-disk has no effect with --data: it limits the run's own text")
    if idle and typed.invited:
        raise UsageError("; ".join(idle))
    return idle  # releases took these lines without an invite, so they must still start


def _likely_next(typed: PeerOptions) -> Iterator[TapestryError]:
    """Hints for beginners about options that depend on the run's charter or on a data folder."""
    if typed.passport is None and typed.jurisdiction is None:
        yield UsageError(
            "a members' run wants --passport as well, and an open one of several jurisdictions --jurisdiction"
        )
    if typed.takes_corpora:
        error = UsageError(
            f"a run that provides no text wants --data, a folder of text with a {POLICY_NAME}: that above is one to "
            "begin with"
        )
        error.add_note(policy_text(["**/*"], _jurisdiction(typed)))
        yield error


def _addresses(typed: PeerOptions) -> Iterator[TapestryError]:
    if not typed.addresses:
        yield UsageError("give an invite, or --join with the address that the run's bootstrap node or any peer printed")
    if typed.invited and typed.run_id not in (None, typed.invited.run_id):
        yield UsageError(f"--run-id {typed.run_id} is not the run of the invite, {typed.invited.run_id}")
    checks: list[Callable[[], object]] = [partial(parse_join_address, text) for text in typed.addresses]
    checks += [partial(parse_listen_address, text) for text in typed.listen or ()]
    for check in (*checks, partial(parse_announced, typed.announce or ())):
        try:
            check()
        except UsageError as error:
            yield error


def _credentials(typed: PeerOptions) -> Iterator[TapestryError]:
    try:
        country = typed.country()
    except UsageError as error:
        country = None
        yield error
    key: PeerId | None = None
    try:
        if typed.identity is not None or typed.key_file.exists():
            key = Identity.load(typed.key_file).peer_id
    except (IdentityError, UsageError) as error:
        yield error
    if typed.passport is None:
        return
    if not typed.passport.exists():
        yield UsageError(f"{typed.passport} does not exist")
        return
    try:
        passport = passports.read(typed.passport).payload
    except PassportError as error:
        yield PassportError(f"{typed.passport}: {error}")
        return
    if passport.role != "peer":
        yield PassportError(
            f"{typed.passport} is an observer's passport: it is for `tapestry watch` and `dashboard` only"
        )
    if unix_s() >= passport.expires:
        yield PassportError(f"{typed.passport} has expired: ask the member {passport.member} for a new one")
    if country is not None and typed.country([says := passport.jurisdiction]) != says:
        yield PassportError(f"the passport says jurisdiction {named(says)}, not {named(country)}")
    if key is None and typed.identity is None:
        yield PassportError(
            f"{typed.passport} was issued to {passport.peer_id}, and this peer would get a new key: give --identity, "
            "the key file of that peer"
        )
    elif key not in (None, passport.peer_id):
        yield PassportError(
            f"{typed.passport} is for the wrong peer: it was issued to {passport.peer_id}, and this peer's key is {key}"
        )


def _data(typed: PeerOptions) -> Iterator[TapestryError]:
    if typed.adopt is not None and not typed.adopt.is_dir():
        yield UsageError(f"--adopt: {typed.adopt} is not a folder, or does not exist")
    if typed.data is None:
        return  # the run may provide the text, as its charter says
    if not typed.data.exists():
        yield UsageError(f"data folder {typed.data} does not exist")
    path = typed.policy or typed.data / POLICY_NAME
    if path.exists():
        yield from policy_errors(path, _jurisdiction(typed))
    elif typed.policy is not None:
        yield UsageError(f"policy file {typed.policy} does not exist")
    elif typed.cluster and typed.data.is_dir():  # the text may be on other hosts
        yield missing_policy_error(typed.data, policy_text(["**/*"], _jurisdiction(typed)))
    elif typed.data.is_dir():
        yield unlabelled_error(typed.data, _jurisdiction(typed), shows_all=bool(typed.trainer))


def _jurisdiction(typed: PeerOptions) -> str | None:
    """The typed jurisdiction, else the passport's."""
    try:
        if typed.jurisdiction is not None or typed.passport is None:
            return typed.country()
        return passports.read(typed.passport).payload.jurisdiction
    except (PassportError, UsageError):
        return None


def parse_trainer_command(text: str | None) -> tuple[str, ...]:
    """A typed command as the path of its program, and its arguments; empty for None. Raises UsageError.

    A bare `python` is the interpreter that runs Tapestry: another one on the path has no `swarm` to import.
    """
    if text is None:
        return ()
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"--trainer {text!r} is no command: {error}") from None
    if words and words[0] in ("python", "python3"):
        return (sys.executable, *words[1:])
    found = shutil.which(words[0]) if words else None
    if found is None:
        raise UsageError(f"--trainer {text!r}: no such program")
    return (str(Path(found).absolute()), *words[1:])
