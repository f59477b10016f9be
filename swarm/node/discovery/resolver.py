"""Turns what a user has typed in place of an invite into an `Invite`, so that no other code has to know the difference.

    an invite       pins the run, and needs no network
    a multiaddr     pins the server's key, and the server says which run it serves
    HOST[:PORT]     pins nothing, so whoever answers there is believed the first time

The run at an address is remembered (`known_runs.py`), and another one is refused later. A command that must not believe
a stranger even once calls `require_pinned` first.
"""

import asyncio
import re
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from multiaddr import Multiaddr

from swarm.errors import CharterError, NetworkError, UsageError
from swarm.governance.invitations import FINGERPRINT_DIGITS
from swarm.net.invite import Invite, decode, encode
from swarm.net.typed_address import is_address, is_multiaddr, is_unambiguous_address, parse_address
from swarm.node.discovery import known_runs
from swarm.node.discovery.known_runs import RunAtAddress

Notify = Callable[[str], None]
_RUN_ID = re.compile(f"[0-9a-f]{{{FINGERPRINT_DIGITS},64}}")


def resolve(text: str, notify: Notify, run_id: str | None = None) -> Invite:
    """Decode an invite, or find the run at an address and remember it.

    Args:
        run_id: The id or the fingerprint of the run to expect.

    Raises:
        UsageError: The text is neither an invite nor an address, or is an invite to another run than `run_id`.
        TapestryError: As `find_run`.
    """
    if not is_address(text):
        invite = decode(text)
        if run_id is not None and not invite.run_id.startswith(_parse_run_id(run_id)):
            raise UsageError(f"an invite leads to run {invite.run_id}, not to run {run_id}: ask for one to that run")
        return invite

    found = find_run(text, notify, run_id)
    if found != known_runs.recall(found.address):
        notify(f'the run at {text} is "{found.name}", with the fingerprint {found.fingerprint}')
        for warning in known_runs.remember(found):
            notify(warning)
    return found.invite


def resolve_hosts(texts: Iterable[str], notify: Notify, run_id: str | None = None) -> list[str]:
    """Replace each `HOST:PORT` by an invite, in a list that may also hold invites and multiaddrs as they are."""
    return [encode(resolve(text, notify, run_id)) if is_host(text) else text for text in texts]


def is_host(text: str) -> bool:
    """Return whether `resolve_hosts` would replace a text."""
    return is_unambiguous_address(text) and not is_multiaddr(text)


def require_pinned(text: str, purpose: str, option: str) -> None:
    """Raise UsageError if a text is `HOST[:PORT]`. Call this unless the user has named the run to expect.

    Args:
        purpose: What would be entrusted to the run, such as "private data".
        option: How the user names the run to expect.
    """
    if is_address(text) and not is_multiaddr(text):
        raise UsageError(
            f"anybody could answer at {text}, which is not enough for {purpose}: give the run's invite or the "
            f"server's full multiaddr, or add {option} with the run's id"
        )


def find_run(text: str, notify: Notify, run_id: str | None = None) -> RunAtAddress:
    """Return the run at an address, without remembering it. `run_id` overrides the run that was there last time.

    If its server does not answer, a remembered run is returned, because other peers may still lead to it.

    Raises:
        UsageError: The address or `run_id` is malformed.
        NetworkError: No server answers there.
        CharterError: Another run answers than the expected one.
        StateError: The file that remembers the address is damaged.
    """
    address = parse_address(text)
    expected_digits = "" if run_id is None else _parse_run_id(run_id)
    known = known_runs.recall(str(address))
    try:
        found = _look_up(address)
    except NetworkError:
        if known is None or not known.invite.run_id.startswith(expected_digits):
            raise
        notify(f'the server of "{known.name}" no longer answers at {text}: trying the peers that this machine knows')
        return known

    if not found.invite.run_id.startswith(expected_digits):
        raise CharterError(
            f'the run at {text} is "{found.name}" with the id {found.invite.run_id}, not the {run_id} you asked for: '
            "check the address, or ask the run's host for its invite"
        )
    if run_id is None and known is not None and known.invite.run_id != found.invite.run_id:
        raise CharterError(
            f'another run answers at {text} than last time, "{found.name}" with the fingerprint {found.fingerprint} '
            f'instead of "{known.name}": if its host confirms that, delete {known_runs.file_of(found.address)} and '
            "try again"
        )
    return found


def _parse_run_id(text: str) -> str:
    """Return the hex digits of a run's id or fingerprint. Raises UsageError."""
    digits = text.replace("-", "").lower()
    if not _RUN_ID.fullmatch(digits):
        raise UsageError(f"{text!r} is no run's id: give its 64 digits, or the {FINGERPRINT_DIGITS} of its fingerprint")
    return digits


def _look_up(address: Multiaddr) -> RunAtAddress:
    # These load slowly, and an invite needs neither.
    from swarm.node.discovery.lookup import look_up
    from swarm.platform.loop import run_selector_loop

    if not _is_loop_running():
        return run_selector_loop(look_up(address))
    # A notebook already runs an event loop in this thread.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run_selector_loop, look_up(address)).result()


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
