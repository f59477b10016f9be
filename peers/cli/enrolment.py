"""`tapestry join INVITATION`: makes a member's keys, gets its consent and its signature, and issues the passport.

The result is the options of an ordinary `join`. At later starts they follow from the state folder alone.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from types import UnionType
from typing import Any, TypeVar

import typer

from peers.cli.charter.text import format_model_size
from peers.cli.corpus.source import ask_for_labels, has_terminal
from peers.cli.long_work import interrupt_on_signals
from peers.cli.output import print_message
from peers.data.choice import DataSelection, require_state_outside, select_data
from peers.privacy.demanded import write_policy
from peers.running import cluster, state_folders
from peers.running.checks import check_ready
from peers.running.options import PeerOptions
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.countries import name_of
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.manifest import Charter, QualityVotes, SecureSum
from swarm.charter.signing import SignedCharter, check_not_expired
from swarm.clock import unix_s
from swarm.errors import CharterError, IdentityError, PassportError, PolicyError, ProtocolError, UsageError
from swarm.governance.applicant import Applicant, Ask
from swarm.governance.invitations import FINGERPRINT_DIGITS, digests_of, fingerprint, key_fingerprint
from swarm.governance.wording import some, who_is_missing
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invitation, Invite, encode
from swarm.net.server import ASK_EVERY_S
from swarm.net.transport import StreamLostError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch, protections_of
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.uses import Privacy, Use
from swarm.text.escaping import shell_word
from swarm.versioning import serialization

_SHOWN_NAME = "offered.toml"
_INVITED_TO_NAME = "invited-to"
_POLICY_NAME = "private-policy.toml"
_MAX_SPELT = 8
_LIMIT_S = 20.0
_QUIET_TRIES = 2
"""The node is away for a moment when the draft becomes a run."""
T = TypeVar("T")


@dataclass(frozen=True)
class Enrolled:
    """The result of an enrolment."""

    options: PeerOptions
    shown_selection: str
    """The sentence on the data folder that the member has read before signing; empty if there was none."""


def enrol(typed: PeerOptions, invitation: Invitation) -> Enrolled:
    """Ends the command if the member declines. Raises a TapestryError that says what to do next."""
    if typed.passport or typed.join or typed.run_id:
        raise UsageError("an invitation brings the run and the passport: leave out --join, --run-id and --passport")
    participant = hashlib.sha256(invitation.secret).hexdigest()  # several members may try a run out on one machine
    state = typed.state or state_folders.place_of(participant)
    options = replace(typed, invite=encode(invitation.invite), state=state, fingerprint=None, member_key=None)
    expected = _parse_fingerprint(typed.fingerprint)
    enrolment, noted = _Enrolment(options, invitation, expected), state / _INVITED_TO_NAME
    if not (noted.exists() and noted.read_text() == participant):
        if (state / PASSPORT_NAME).exists() or (state / CHARTER_NAME).exists():
            raise UsageError(f"{state} belongs to another invitation or run: give another --state")
        enrolment.greet()
    if unlabelled := options.unlabelled_data:
        ask_for_labels(unlabelled, options.country() or invitation.country, shows_all=bool(options.trainer))
    check_ready(replace(options, jurisdiction=typed.jurisdiction or invitation.country, member_key=typed.member_key))
    choice, said_choice = _choose_text(options), ""
    bound = _text_restrictions(options, choice, invitation)
    # The node can read its state folder, and must not be able to sign for the member.
    key_file = typed.member_key or Path(f"{state.resolve()}-member.key")
    with state_folders.lock(state), interrupt_on_signals():
        if not (state / PASSPORT_NAME).exists():
            if typed.member_key is None and state.is_mount():
                raise UsageError(f"{key_file} would lie outside the volume: give --member-key with a place that lasts")
            try:
                member = Identity.load_or_make(key_file)
            except IdentityError as error:
                raise IdentityError(f"{error} (--member-key names another file)") from None
            write_document(noted, participant.encode(), CharterError)
            if choice is not None and choice.has_remarks:  # a signature cannot be taken back
                said_choice = choice.sentence
                print_message(said_choice)
            enrolment.complete(member, bound)
        run_id = passports.read(state / PASSPORT_NAME).payload.run_id
        if run_id != invitation.invite.run_id:  # a later member has compared the rules of its own day
            _compare(expected, run_id)
        options = _with_privacy(replace(options, invite=encode(Invite(run_id, invitation.invite.addresses))))
    print_message(f"{invitation.name} is a member. Its key is {key_file}: keep a copy, since every vote needs it")
    print_message(f"its state folder, for `tapestry export` and `tapestry audit`, is {state}")
    print_message(f"the run's invite, for `tapestry run`: {options.invite}")
    return Enrolled(replace(options, passport=state / PASSPORT_NAME, member_key=key_file), said_choice)


class _Enrolment:
    def __init__(self, options: PeerOptions, invitation: Invitation, expected: str) -> None:
        self._options, self._invitation, self._expected = options, invitation, expected
        self._asks = has_terminal() and not (options.yes or expected)
        self._said, self._has_met = "", False

    def greet(self) -> None:
        invitation = self._invitation
        print_message(f"this invitation is for {invitation.name} in {name_of(invitation.country)}")
        if self._asks and not typer.confirm("is that you?", default=True, err=True):
            raise UsageError("the invitation is still unused: ask its sender for your own")

    def complete(self, member: Identity, bound: Restrictions) -> None:
        invitation, peer = self._invitation, Identity.load_or_make(self._options.key_file).peer_id
        applicant = Applicant(invitation, member, peer)
        while True:
            rules = self._talk(partial(applicant.wait, show=self._show))
            check_not_expired(rules.charter, unix_s())
            how_to_read = self._keep(applicant.founding or SignedCharter(charter=rules.charter), applicant.documents)
            if applicant.is_member:
                break
            self._check_usable(rules.charter, bound)
            if not self._consents(rules, how_to_read):
                self._talk(applicant.decline)
                remedy = "type the same line again" if applicant.is_founder else "ask for a new invitation"
                print_message(f"you have declined, and the others see that. If you change your mind, {remedy}")
                raise typer.Exit
            applicant.agree(rules)
            if not applicant.is_founder:
                print_message(
                    f"read this key fingerprint to the members, who sign for you: {key_fingerprint(member.peer_id)}"
                )
        issued = passports.issue(
            member, rules.charter, peer, invitation.country, passports.RUN_END, unix_s(), run=rules.run_id
        )
        write_document(self._options.folder / PASSPORT_NAME, passports.encode(issued), PassportError)

    def _keep(self, charter: SignedCharter, documents: Sequence[bytes]) -> str:
        """Writes the rules behind a summary. Returns the command that shows them."""
        path = self._options.folder / _SHOWN_NAME
        files.write(path, charter)
        folder = path.with_suffix("")
        for data in documents:
            folder.mkdir(exist_ok=True)
            write_document(folder / f"{digest_of(data)}.json", data, CharterError)
        if documents:
            return f"tapestry charter show {shell_word(path)} --documents {shell_word(folder)}"
        return f"tapestry charter show {shell_word(path)}"

    def _check_usable(self, charter: Charter, bound: Restrictions) -> None:
        """After the last signature, the others could no longer go on without a member that cannot train."""
        cluster.check_run(self._options, charter)
        if charter.privacy.epsilon and self._options.trainer:
            raise UsageError("the run's differential privacy needs the built-in trainer: leave out --trainer")
        if not (
            charter.model.config_json or self._options.trainer or self._options.no_trainer or self._options.cluster
        ):
            raise UsageError(
                'the run trains a model of its own: give --trainer "python SCRIPT" with the founder\'s script'
            )
        request = WorkRequest(
            Use.SHARED_BASE, self._invitation.country, charter, {Privacy.DP, *protections_of(charter)}
        )
        if denied := check_dispatch(ActivePolicy("", bound), request):
            raise PolicyError(f"{denied.reason}. Nothing was signed: tell the other members", denied.code)

    def _consents(self, rules: Rules, how_to_read: str) -> bool:
        for line in format_terms(rules, self._invitation.country):
            print_message(line)
        print_message(f"all rules: {how_to_read}")
        if self._expected:
            if any(digest.startswith(self._expected) for digest in digests_of(rules)[1:]):
                print_message("the members have amended the charter since it had your fingerprint")
            else:
                _compare(self._expected, rules.digest)
            return True
        if self._options.yes:
            print_message("--yes: signing without comparing the fingerprint, so you trust the bootstrap node")
            return True
        advice = "compare the fingerprint with the other members, by a call or another channel that you trust"
        if not self._asks:
            raise UsageError(f"nothing is signed yet: {advice}. Then type this line again with --fingerprint")
        print_message(advice)
        return typer.confirm("is it the same for all, and do you sign?", default=None, err=True)

    def _show(self, signing: wire.Signing) -> None:
        if missing := who_is_missing(signing.members):
            self._say_once(f"waiting; {missing}. Ctrl+C stops, and the same line goes on")

    def _say_once(self, text: str) -> None:
        if text != self._said:
            print_message(text)
            self._said = text

    def _talk(self, work: Callable[[Ask], Awaitable[T]]) -> T:
        """Dials with a throw-away key, like every command that only visits a run."""
        from peers.running.visiting import run_until_signal
        from swarm.node.discovery.entry import dial_all, group_by_peer, unreachable_error
        from swarm.node.discovery.network import Network, fresh_identity, request_only_transport, run_as_client

        addresses = [parse_join_address(text) for text in self._invitation.invite.addresses]

        async def ask(network: Network, request: wire.Frame, expected: UnionType) -> Any:
            caller = Caller(
                request_only_transport(network.transport, Ledger(None, unix_s), serialization.CURRENT_RELEASE)
            )
            tries = count()
            while True:
                for address in await dial_all(network.transport, group_by_peer(addresses)):
                    self._has_met = True
                    with suppress(StreamLostError, ProtocolError, TimeoutError):
                        stream = await caller.open(peer_of(address), request, _LIMIT_S)
                        with closing(stream):
                            return await asyncio.wait_for(stream.receive(expected, wire.MAX_CONTROL_BYTES), _LIMIT_S)
                if not self._has_met:
                    cause = f"nobody answers at {' or '.join(map(str, addresses))}"
                    raise unreachable_error(network.transport, addresses, cause, "is the run's bootstrap node running?")
                if next(tries) >= _QUIET_TRIES:
                    self._say_once("waiting until the bootstrap node answers again; nothing is lost")
                await asyncio.sleep(ASK_EVERY_S)

        async def inside(network: Network) -> T:
            return await work(partial(ask, network))

        with fresh_identity() as key:
            return run_until_signal(run_as_client(key, inside))


def _choose_text(options: PeerOptions) -> DataSelection | None:
    """Returns the files that the peer will train on; None if it reads no data folder."""
    if options.data is None or options.cluster is not None:
        return None
    shows_all = options.trainer is not None
    require_state_outside(options.folder, options.data, options.policy, shows_all=shows_all)
    return select_data(options.data, options.policy, shows_all=shows_all)


def _text_restrictions(options: PeerOptions, choice: DataSelection | None, invitation: Invitation) -> Restrictions:
    """Those of the member's text. Finds an invitation that went to the wrong member, before it is used up."""
    homes, bound = [options.country()], list[Restrictions]()
    if options.cluster is not None:
        bound = [cluster.job_restrictions(cluster.read_job_policy(options))[0]]
    elif choice is not None:
        bound = [restrictions_of(file.dataset, choice.rules.isolation) for file in choice.trained]
    homes += [code for each in bound for code in each.residency or ()]
    if home := next((code for code in homes if code not in (None, invitation.country)), None):
        raise UsageError(
            f"this invitation is for {invitation.name} in {name_of(invitation.country)}, and this machine or its text "
            f"is in {name_of(home)}. It was not used: ask its sender for your own"
        )
    return join_all(bound)


def _parse_fingerprint(text: str | None) -> str:
    digits = re.sub(r"[\W_]", "", text or "").lower().removeprefix("fingerprint")  # the summary's whole line
    if text is not None and not re.fullmatch(f"[0-9a-f]{{{FINGERPRINT_DIGITS},64}}", digits):
        raise UsageError(f"--fingerprint takes all {FINGERPRINT_DIGITS} digits that the other members see, 0-9 and a-f")
    return digits


def _compare(expected: str, digest: str) -> None:
    if not digest.startswith(expected):
        raise CharterError(
            f"this charter has the fingerprint {fingerprint(digest)}, and you expect {fingerprint(expected)}, so this "
            "command signs nothing. Compare again: if members see different ones, do not use this bootstrap node"
        )


def _with_privacy(options: PeerOptions) -> PeerOptions:
    charter, path = files.read(options.folder / _SHOWN_NAME).charter, options.folder / _POLICY_NAME
    if not charter.privacy.epsilon or options.data is None or options.cluster:
        return options
    dp = write_policy(path, select_data(options.data, options.policy), charter)
    print_message(f"differential privacy, as the charter demands: epsilon {dp.epsilon:g} for each {dp.unit}")
    return replace(options, policy=path)


def format_terms(rules: Rules, country: str) -> list[str]:
    """At most twelve lines for a member in this country. All come from the charter, which the fingerprint covers."""
    charter, voters = rules.charter, rules.voters
    model, founders, epsilon = charter.model, charter.founders, charter.privacy.epsilon
    members = some(each.name for each in charter.members if each.key in voters)
    origin = ", ".join(filter(None, (model.origin.partition("@")[0], model.licence)))
    update = "gradients" if charter.training.mode == "gradient" else "model updates"
    votes = ", votes on the model's quality" * isinstance(charter.quality, QualityVotes)
    is_masked = isinstance(charter.aggregation, SecureSum)
    rows = {
        "run": f"{charter.run.name}, until {datetime.fromtimestamp(charter.run.expires, UTC):%Y-%m-%d}",
        "members": members + "; anybody may also join as a volunteer" * charter.admits_volunteers,
        "countries": _countries(charter.jurisdictions),
        "model": format_model_size(model) + (f", from {origin}" if origin else ""),
        "leaves": f"{update}{votes}, your address, and figures such as speed and loss; never your text or keys",
        "updates": _readers(charter, country),
        "the result": f"goes to all; differential privacy protects your records, with epsilon {epsilon:g}"
        if epsilon
        else "goes to all, and may repeat passages of your text unless your policy asks for differential privacy",
        "changes": f"{rules.threshold} of {len(voters)} members can change who takes part, "
        f"{'' if is_masked else 'who reads updates, '}the voting, the weights, the rate and the end",
        "rollbacks": f"need {founders.threshold} of the {len(founders.keys)} founding members, even if some have left",
        "fixed": f"the model{', the masking' * is_masked}{', epsilon' * bool(epsilon)} and your own policy. "
        "You can leave at any time, with the model",
        "fingerprint": fingerprint(rules.digest),
    }
    return [f"  {name:12}{text}" for name, text in rows.items()]


def _countries(codes: tuple[str, ...]) -> str:
    """Names all of them, since the law may forbid a single one."""
    return ", ".join(map(name_of, codes)) if len(codes) <= _MAX_SPELT else " ".join(codes)


def _readers(charter: Charter, country: str) -> str:
    if isinstance(charter.aggregation, SecureSum):
        return "are masked: others see only the sum of at least three members"
    if charter.reduce.single_update_may_cross:
        return "are not masked: peers in all countries can read yours"
    region = next((each.jurisdictions for each in charter.regions if country in each.jurisdictions), (country,))
    abroad = f"; others see sums of at least {charter.reduce.min_members} members" * (len(charter.regions) > 1)
    return f"are not masked: peers in {_countries(region)} can read yours{abroad}"
