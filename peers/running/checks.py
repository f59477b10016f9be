"""Finds everything that is missing before a peer starts, and reports it in one message, with text to paste.

This checks only options and small files, and loads nothing slow. The node later checks what depends on the charter.
"""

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
from swarm.charter.countries import format_country
from swarm.charter.documents import read_document
from swarm.clock import unix_s
from swarm.errors import CharterError, IdentityError, PassportError, TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import parse_join_address, parse_listen_address
from swarm.net.daemon import require_daemon
from swarm.net.offered import parse_announced
from swarm.platform.support import refuse_on_windows
from swarm.sovereignty.policy import POLICY_NAME
from swarm.text.escaping import split_command

TRAINING_OPTIONS = ("data", "policy", "data_disk", "sink", "trainer", "device", "devices", *TRAINER_OPTIONS, "sandbox")
"""The options that make no sense with `--no-trainer`."""
_NON_GATEWAY_OPTIONS = (
    "trainer",
    "no_trainer",
    "data_disk",
    "hours",
    "monthly_gb",
    "device",
    "devices",
    *TRAINER_OPTIONS,
)
"""The options that make no sense with `--cluster`, apart from the exceptions in `_check_role`."""


def check_ready(options: PeerOptions) -> list[str]:
    """Refuse options with which no peer can start, and return warnings about those that have no effect.

    Raises:
        TapestryError: It has the type of the first cause, and all causes in its message. Its notes hold text to paste.
    """
    if options.cluster is not None:
        refuse_on_windows("--cluster")
    _check_role(options)
    _check_exam_options(options)
    # These parsers are called only for their errors.
    parse_display_name(options.name)
    memory_limit_bytes(options.memory_gb)
    monthly_bytes(options.monthly_gb)
    _check_memory_mode(options)

    errors = [*_address_errors(options), *_credential_errors(options), *_data_errors(options), *folder_errors(options)]
    if errors:
        if not options.invited and (len(errors) > 1 or options.data is None):
            errors += _likely_next_errors(options)
        raise _merge_errors(errors)

    parse_trainer_command(options.trainer)
    parse_sandbox_level(options.sandbox)
    if options.restart is not None:
        restart.decode(read_document(options.restart, restart.MAX_RESTART_BYTES, CharterError))
    return _check_combinations(options)


def _merge_errors(errors: list[TapestryError]) -> TapestryError:
    """Return the first error, changed to carry the messages and notes of all of them."""
    first = errors[0]
    notes = [note for error in errors for note in getattr(error, "__notes__", ())]
    if len(errors) > 1:
        numbered = "; ".join(f"({number}) {error}" for number, error in enumerate(errors, 1))
        first.args = (f"{len(errors)} things are missing or wrong: {numbered}",)
    first.__notes__ = notes
    return first


def _changed_flags(options: PeerOptions, names: Iterable[str]) -> list[str]:
    """Return the flags, such as `--data-disk`, of those named options that differ from their defaults."""
    flags: list[str] = []
    for name in names:
        if name == "threads" and options.threads == 1:  # Earlier releases accepted this in any role.
            continue
        default = getattr(PeerOptions, name)
        if getattr(options, name) not in (default, []):
            flags.append(f"--{name.replace('_', '-')}")
    return flags


def _check_role(options: PeerOptions) -> None:
    """Refuse options that do not apply to the peer's role: gateway, auxiliary peer or trainer."""
    if options.cluster:
        allowed = ("threads", "device") if options.device == "cpu" else ("threads",)
        flags = _changed_flags(options, [name for name in _NON_GATEWAY_OPTIONS if name not in allowed])
        if flags:
            raise UsageError(f"with --cluster your job decides how and when it trains: leave out {', '.join(flags)}")

    if options.no_trainer:
        flags = _changed_flags(options, TRAINING_OPTIONS)
        if flags:
            raise UsageError(f"--no-trainer trains nothing: leave out {', '.join(flags)}")

    if checkpoint_bytes(options.checkpoint_disk) is not None and not options.no_trainer:
        raise UsageError("--checkpoint-disk is for an auxiliary peer: add --no-trainer, or keep more --checkpoints")

    if options.stay and not options.no_trainer:
        raise UsageError("--stay is for a peer that only gives out the model: add --no-trainer, and leave out --data")

    if options.machine == "shared":
        flags = _changed_flags(options, ("trainer", "cluster", "no_trainer"))
        if flags:
            raise UsageError(f"--machine shared is for the built-in trainer: leave it out, or {flags[0]}")


def _check_exam_options(options: PeerOptions) -> None:
    """Refuse `--exam` for a peer that cannot run exams, and say how it gets such a score."""
    if not options.exam:
        if options.exam_every is not None:
            raise UsageError("--exam-every says how often exams run: name one with --exam FILE")
        return

    remedy = "run `tapestry eval STATE --tasks FILE` on the peer's state folder"
    if options.trainer:
        remedy = f"report the score from your script with `optimizer.add_metrics`, or {remedy}"
    flags = _changed_flags(options, ("trainer", "cluster", "no_trainer"))
    if flags:
        raise UsageError(f"--exam needs the built-in trainer. With {flags[0]}, leave it out and {remedy}")
    if options.data is None:
        raise UsageError(f"--exam is for a file that the policy in --data labels. Without text of your own, {remedy}")


def _check_memory_mode(options: PeerOptions) -> None:
    """Refuse a `--memory-mode`, the way in which the trainer holds the model, that does not suit the other options."""
    mode = options.memory_mode
    if mode == "auto":
        return
    if options.trainer:
        raise UsageError("--memory-mode is for the built-in trainer: your script holds its model as it likes")
    if mode != "float32" and options.split == "parts":
        raise UsageError(f"--split parts shards float32 weights: leave it out, or --memory-mode {mode}")
    if mode == "streamed" and options.device == "cpu":
        raise UsageError(
            "--memory-mode streamed passes layers through an accelerator: on a CPU, lean takes least memory"
        )
    if mode == "streamed" and (options.devices or 1) > 1:
        raise UsageError("--memory-mode streamed uses one accelerator: leave out --devices")


def _check_combinations(options: PeerOptions) -> list[str]:
    """Refuse options that make no sense together, or return warnings about them."""
    for flag, value in (("--trainer", options.trainer), ("--policy", options.policy), ("--sink", options.sink)):
        if value and options.data is None:
            raise UsageError(f"{flag} is for text of your own, with a policy: give --data as well")

    warnings: list[str] = []
    if options.trainer:
        # With several devices, --threads does apply to a script, because its ranks share them.
        has_several_devices = options.devices not in (None, 1)
        built_in_only = [name for name in TRAINER_OPTIONS if not (name == "threads" and has_several_devices)]
        warnings += [f"{flag} has no effect with --trainer" for flag in _changed_flags(options, built_in_only)]
    if options.data is not None and not options.takes_replay and options.data_disk != PeerOptions.data_disk:
        warnings.append("--data-disk has no effect here: only the built-in trainer reads the run's text")

    # Earlier releases accepted these combinations without an invite, so such command lines must still start.
    if warnings and options.invited:
        raise UsageError("; ".join(warnings))
    return warnings


def _likely_next_errors(options: PeerOptions) -> Iterator[TapestryError]:
    """Yield hints for beginners about the options that the run's charter will probably demand next."""
    if options.passport is None and options.jurisdiction is None:
        yield UsageError(
            "a members' run wants --passport as well, and an open one of several jurisdictions --jurisdiction"
        )
    if options.takes_corpora:
        error = UsageError(
            f"a run that provides no text wants --data, a folder of text with a {POLICY_NAME}: that above is one to "
            "begin with"
        )
        error.add_note(policy_text(["**/*"], _known_jurisdiction(options)))
        yield error


def _address_errors(options: PeerOptions) -> Iterator[TapestryError]:
    if not options.addresses:
        yield UsageError("give an invite, or --join with the address that the run's bootstrap node or any peer printed")
    if options.invited and options.run_id not in (None, options.invited.run_id):
        yield UsageError(f"--run-id {options.run_id} is not the run of the invite, {options.invited.run_id}")

    checks: list[Callable[[], object]] = [partial(parse_join_address, text) for text in options.addresses]
    checks += [partial(parse_listen_address, text) for text in options.listen or ()]
    checks.append(partial(parse_announced, options.announce or ()))
    port_options = {"--listen": options.listen, "--announce": options.announce, "--forward-port": options.forward_port}
    checks += [partial(require_daemon, name) for name, value in port_options.items() if value]
    for check in checks:
        try:
            check()
        except UsageError as error:
            yield error


def _credential_errors(options: PeerOptions) -> Iterator[TapestryError]:
    """Yield what is wrong with the typed country, the key and the passport."""
    country = None
    try:
        country = options.country()
    except UsageError as error:
        yield error

    peer_id: PeerId | None = None
    try:
        if options.identity is not None or options.key_file.exists():
            peer_id = Identity.load(options.key_file).peer_id
    except (IdentityError, UsageError) as error:
        yield error

    if options.passport is not None:
        yield from _passport_errors(options, options.passport, country, peer_id)


def _passport_errors(
    options: PeerOptions, path: Path, country: str | None, peer_id: PeerId | None
) -> Iterator[TapestryError]:
    if not path.exists():
        yield UsageError(f"{path} does not exist")
        return
    try:
        passport = passports.read(path).payload
    except PassportError as error:
        yield PassportError(f"{path}: {error}")
        return

    if passport.role != "peer":
        yield PassportError(f"{path} is an observer's passport: it is for `tapestry watch` and `dashboard` only")
    if unix_s() >= passport.expires:
        yield PassportError(f"{path} has expired: ask the member {passport.member} for a new one")
    if country is not None and options.country([passport.jurisdiction]) != passport.jurisdiction:
        yield PassportError(
            f"the passport says jurisdiction {format_country(passport.jurisdiction)}, not {format_country(country)}"
        )

    if peer_id is None and options.identity is None:
        yield PassportError(
            f"{path} was issued to {passport.peer_id}, and this peer would get a new key: give --identity, "
            "the key file of that peer"
        )
    elif peer_id not in (None, passport.peer_id):
        yield PassportError(
            f"{path} is for the wrong peer: it was issued to {passport.peer_id}, and this peer's key is {peer_id}"
        )


def _data_errors(options: PeerOptions) -> Iterator[TapestryError]:
    """Yield what is wrong with `--adopt`, the data folder and its policy."""
    if options.adopt is not None and not options.adopt.is_dir():
        yield UsageError(f"--adopt: {options.adopt} is not a folder, or does not exist")
    if options.data is None:
        return  # The run may provide the text, which only its charter can tell.
    if not options.data.exists():
        yield UsageError(f"data folder {options.data} does not exist")

    policy_file = options.policy or options.data / POLICY_NAME
    if policy_file.exists():
        yield from policy_errors(policy_file, _known_jurisdiction(options))
    elif options.policy is not None:
        yield UsageError(f"policy file {options.policy} does not exist")
    elif options.cluster and options.data.is_dir():  # The text may be on other hosts, so no files are suggested.
        yield missing_policy_error(options.data, policy_text(["**/*"], _known_jurisdiction(options)))
    elif options.data.is_dir():
        yield unlabelled_error(options.data, _known_jurisdiction(options), script_sees_folder=bool(options.trainer))


def _known_jurisdiction(options: PeerOptions) -> str | None:
    """Return the typed jurisdiction, or else the passport's, or None if neither can be read."""
    try:
        if options.jurisdiction is not None or options.passport is None:
            return options.country()
        return passports.read(options.passport).payload.jurisdiction
    except PassportError, UsageError:
        return None


def parse_trainer_command(text: str | None) -> tuple[str, ...]:
    """Split `--trainer` into the absolute path of its program and its arguments. Without it, the result is empty.

    A bare `python` is the interpreter that runs Tapestry, because another one on the path has no `swarm` to import.

    Raises:
        UsageError: The text is not a command, or the program does not exist.
    """
    if text is None:
        return ()
    try:
        argv = split_command(text)
    except ValueError as error:
        raise UsageError(f"--trainer {text!r} is no command: {error}") from None

    if argv and argv[0] in ("python", "python3"):
        return (sys.executable, *argv[1:])
    program = shutil.which(argv[0]) if argv else None
    if program is None:
        raise UsageError(f"--trainer {text!r}: no such program")
    return (str(Path(program).absolute()), *argv[1:])
