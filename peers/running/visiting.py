"""Lets a command visit a run without taking part, with a short-lived passport and an interruptible event loop.

`deliver_passport` visits with a throw-away identity to leave a newcomer's passport at the run's nodes, where the
newcomer asks for it. The nodes need not be trusted, since only the member's signature counts.
"""

import asyncio
import signal
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, NamedTuple

from multiaddr import Multiaddr

from peers.running import jurisdiction
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.errors import PassportError, ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.net.transport import StreamLostError
from swarm.node.discovery.charters import ask_run
from swarm.node.discovery.entry import IF_MOVED, dial_all, group_by_peer, unreachable_error
from swarm.node.discovery.network import Network, fresh_identity, request_only_transport, run_as_client
from swarm.platform.processes import STOP_SIGNALS
from swarm.sovereignty.ledger import Ledger

_ANSWER_LIMIT_S = 5.0

Sign = Callable[[Run], SignedPassport]
"""Signs a passport for a run under the rules in force."""


class _Answer(NamedTuple):
    """One node's answer to a passport."""

    is_peer_waiting: bool
    """Whether the passport's peer is waiting for it at this node."""
    refusal: str | None = None
    """The reason why the node has not taken the passport, if it has not."""


def run_until_signal[T](work: Coroutine[Any, Any, T]) -> T:
    """Run `work` on a loop. A signal that would end the command cancels it, and then raises `KeyboardInterrupt`."""
    from swarm.platform.loop import new_event_loop

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(work)

        def cancel(*_: object) -> None:
            # This must not raise, because inside a transport's callback uvloop would log the exception and continue.
            loop.call_soon_threadsafe(task.cancel)

        handled = [number for number in STOP_SIGNALS if callable(signal.getsignal(number))]
        previous_handlers = {number: signal.signal(number, cancel) for number in handled}
        try:
            return loop.run_until_complete(task)
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)


def visitor_passport(run: Run, visitor: Identity, member: Identity | None) -> SignedPassport:
    """Return a passport for one day: signed by `member` if that is a member's key, or else by the visitor itself.

    Raises:
        PassportError: `member` has been replaced, or the run admits no volunteers and `member` is not a member's key.
    """
    charter = run.charter
    now_s = unix_s()
    expires_s = now_s + passports.VISIT_S
    # Any jurisdiction will do: a visitor has no data, and asks for nothing that a border stops.
    guess = jurisdiction.guess_jurisdiction(charter, ())
    code = charter.regions[0].jurisdictions[0] if guess is None else guess.code

    if member is not None and run.rules.history_with(member.peer_id) is not None:
        return run.rules.issue_passport(member, visitor.peer_id, code, expires_s, now_s)
    if charter.admits_volunteers:
        return passports.volunteer(visitor, charter, code, expires_s, now_s, run=run.id)

    wrong_key = "" if member is None else f", and {member.peer_id} is none"
    raise PassportError(
        f"run {charter.run.name} gives its model to members only{wrong_key}: give --identity with a member's key file, "
        "such as the founder's, or get admitted with `tapestry join`"
    )


def recovery_passport(run: Run, visitor: Identity, recovery_key: Identity, member: str) -> SignedPassport:
    """Return a passport for one day, with which a member's recovery key can deliver a key change."""
    now_s = unix_s()
    code = run.charter.regions[0].jurisdictions[0]
    expires_s = now_s + passports.VISIT_S
    return passports.issue(
        recovery_key, run.charter, visitor.peer_id, code, expires_s, now_s, "recovery", run=run.id, member=member
    )


async def deliver_passport(invite: Invite, sign: Sign) -> SignedPassport:
    """Fetch the run's rules, have `sign` issue a passport under them, and leave it at the nodes of the invite.

    Raises:
        NetworkError: None of the nodes answers.
        PassportError: The nodes refuse the passport, or the passport's peer is not waiting there.
    """
    with fresh_identity() as key:
        return await run_as_client(key, partial(_sign_and_deliver, invite, sign))


async def fetch_run(invite: Invite) -> Run:
    """Return the invite's run under the newest rules at its nodes. This needs no passport.

    Raises:
        NetworkError: None of the nodes answers.
        CharterError: They serve another run.
    """

    async def ask(network: Network) -> Run:
        entries = await _dial(invite, network)
        with Ledger(None, unix_s) as ledger:
            return await ask_run(Caller(request_only_transport(network.transport, ledger)), entries, invite.run_id)

    with fresh_identity() as key:
        return await run_as_client(key, ask)


async def _dial(invite: Invite, network: Network) -> Sequence[Multiaddr]:
    """Return the addresses of the invite's nodes that answer, or raise `NetworkError` if none does."""
    addresses = [parse_join_address(text) for text in invite.addresses]
    entries = await dial_all(network.transport, group_by_peer(addresses))
    if not entries:
        cause = f"nobody answers at {' or '.join(invite.addresses)}"
        remedy = f"is the run's bootstrap node running? {IF_MOVED}"
        raise unreachable_error(network.transport, addresses, cause, remedy)
    return entries


async def _sign_and_deliver(invite: Invite, sign: Sign, network: Network) -> SignedPassport:
    entries = await _dial(invite, network)
    with Ledger(None, unix_s) as ledger:
        caller = Caller(request_only_transport(network.transport, ledger))
        passport = sign(await ask_run(caller, entries, invite.run_id))
        answers = await asyncio.gather(*(_send_passport(caller, peer_of(entry), passport) for entry in entries))

    if any(answer.is_peer_waiting for answer in answers):
        return passport
    refusals = [answer.refusal for answer in answers if answer.refusal is not None]
    if refusals:
        raise PassportError(f"the passport was not taken: {refusals[0]}")
    raise PassportError(
        f"no peer {passport.payload.peer_id} waits for this run: compare the id with what `tapestry join` shows there"
    )


async def _send_passport(caller: Caller, node: PeerId, passport: SignedPassport) -> _Answer:
    try:
        request = wire.GivePassport(passports.encode(passport))
        answer = await caller.ask(node, request, wire.PassportTaken, wire.MAX_REQUEST_BYTES, _ANSWER_LIMIT_S)
    except (StreamLostError, ProtocolError) as error:
        return _Answer(is_peer_waiting=False, refusal=str(error))
    return _Answer(is_peer_waiting=answer.waits)
