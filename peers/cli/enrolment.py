"""`tapestry join INVITATION`: makes a member's keys, gets its consent and its signature, and issues the passport.

An invitation is a secret for one future member, whereas an invite is public. `enrol` turns the options with an
invitation into those of an ordinary `join` with an invite and a passport. At later starts, they follow from the state
folder alone. A signature cannot be taken back, so everything that could keep the member from training is checked first.

The run may be running already, or still be a *draft* whose charter waits for its founding members. Either way, the
member gets the charter from the bootstrap node, which it need not trust. So the members compare the charter's
*fingerprint*, the beginning of its hash, over another channel before they sign.
"""

import asyncio
import hashlib
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import UnionType
from typing import TYPE_CHECKING, Any

import typer

from peers.cli.charter.text import format_model_size
from peers.cli.corpus.source import ask_for_labels, has_terminal
from peers.cli.long_work import interrupt_on_signals
from peers.cli.output import print_message
from peers.cli.recovery_key import describe_recovery_key, make_recovery_key, recovery_key_file
from peers.data.choice import DataSelection, require_state_outside, select_data
from peers.privacy.account import ACCOUNT, read_unit_of_text
from peers.privacy.demanded import write_policy
from peers.running import cluster, state_folders
from peers.running.checks import check_ready
from peers.running.evaluation_plan import split_withdrawn_exams
from peers.running.options import PeerOptions
from peers.running.text_terms import casts_votes, describe_votes, warn_of_repetition
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.countries import name_of
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.faults import describe_faults
from swarm.charter.key_change import KeyHistory
from swarm.charter.manifest import Charter, QualityVotes, SecureSum
from swarm.charter.signing import SignedCharter, check_not_expired
from swarm.clock import unix_s
from swarm.errors import CharterError, IdentityError, PassportError, PolicyError, ProtocolError, UsageError
from swarm.governance.applicant import Applicant, Ask
from swarm.governance.invitations import FINGERPRINT_DIGITS, digests_of, fingerprint, key_fingerprint
from swarm.governance.wording import who_is_missing
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.invite import Invitation, Invite, encode
from swarm.net.server import ASK_EVERY_S
from swarm.net.transport import StreamLostError
from swarm.node.discovery.server_book import ServerBook
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch, protections_of
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.uses import Privacy, Use
from swarm.text.escaping import shell_word
from swarm.text.names import format_names
from swarm.versioning import serialization

if TYPE_CHECKING:
    from multiaddr import Multiaddr

    from swarm.node.discovery.network import Network

_OFFERED_CHARTER_NAME = "offered.toml"
"""The charter that the member was shown."""
_PRIVATE_POLICY_NAME = "private-policy.toml"
_MAX_COUNTRY_NAMES = 8
"""Longer lists of countries are given as codes."""
_ANSWER_LIMIT_S = 20.0
_SILENT_RETRIES = 2
"""This many failures are not reported, because the node is away for a moment when the draft becomes a run."""


@dataclass(frozen=True)
class Enrolled:
    """The result of an enrolment."""

    options: PeerOptions
    shown_selection: str
    """The sentence on the data folder that the member has read before signing; empty if there was none."""


def enrol(given_options: PeerOptions, invitation: Invitation) -> Enrolled:
    """Make the invited party a member, unless it is one already. The command ends if it declines.

    Raises:
        TapestryError: The enrolment cannot proceed. The message says what to do next.
    """
    if given_options.passport or given_options.join or given_options.run_id:
        raise UsageError("an invitation brings the run and the passport: leave out --join, --run-id and --passport")

    # The default folder is named after the invitation, not the run, since several members may share one machine.
    invitation_hash = hashlib.sha256(invitation.secret).hexdigest()
    state = given_options.state or state_folders.state_folder_for(invitation_hash)
    options = replace(given_options, invite=encode(invitation.invite), state=state, fingerprint=None, member_key=None)
    expected_fingerprint = _parse_fingerprint(given_options.fingerprint)
    enrolment = _Enrolment(options, invitation, expected_fingerprint)

    invited_to = state / state_folders.INVITED_TO_NAME
    is_returning = invited_to.exists() and invited_to.read_text(encoding="utf-8") == invitation_hash
    if not is_returning:
        _require_unused(state)
        enrolment.greet()

    _check_machine_and_labels(options, invitation, given_options.member_key)
    selection = _select_text(options)
    restrictions = _text_restrictions(options, selection, invitation)

    # The key is kept outside the state folder, which the node can read, so that the node cannot sign for the member.
    key_file = given_options.member_key or Path(f"{state.resolve()}-member.key")
    shown_selection = ""
    history = None
    with state_folders.lock(state), interrupt_on_signals():
        if not (state / PASSPORT_NAME).exists():
            if given_options.member_key is None and os.path.ismount(state.resolve()):
                raise UsageError(f"{key_file} would lie outside the volume: give --member-key with a place that lasts")
            member = _load_member_key(key_file)
            write_document(invited_to, invitation_hash.encode(), CharterError)
            if selection is not None and selection.has_remarks:
                shown_selection = selection.sentence
                print_message(shown_selection)
            history = enrolment.complete(member, restrictions, selection, key_file)

        options = replace(options, invite=_final_invite(state, invitation, expected_fingerprint))
        options = with_private_policy(options)
        _explain_abstention(options, selection)

    print_message(f"{invitation.name} is a member. Its key is {key_file}: keep a copy, since every vote needs it")
    if history is not None:
        recovery_file = recovery_key_file(state, key_file)
        print_message(describe_recovery_key(history, recovery_file, key_file, options.invite or "INVITE"))
    print_message(f"its state folder, for `tapestry export` and `tapestry audit`, is {state}")
    assert options.invited is not None
    print_message(f"the run's invite, for `tapestry run`: {encode(ServerBook(state).update(options.invited))}")
    return Enrolled(replace(options, passport=state / PASSPORT_NAME, member_key=key_file), shown_selection)


def _require_unused(state: Path) -> None:
    if (state / PASSPORT_NAME).exists() or (state / CHARTER_NAME).exists():
        raise UsageError(f"{state} belongs to another invitation or run: give another --state")


def _check_machine_and_labels(options: PeerOptions, invitation: Invitation, member_key: Path | None) -> None:
    """Ask for the labels of a data folder that has none, and make the checks of an ordinary `join`."""
    unlabelled = options.unlabelled_data
    if unlabelled:
        ask_for_labels(unlabelled, options.country() or invitation.country, script_sees_folder=bool(options.trainer))
    check_ready(replace(options, jurisdiction=options.jurisdiction or invitation.country, member_key=member_key))


def _final_invite(state: Path, invitation: Invitation, expected_fingerprint: str) -> str:
    """Return the invite to the run that the member's passport is for.

    A founding member's invitation names only the draft, and the member has compared the fingerprint of the final run
    id, so that is checked here. A later member has instead compared the rules as they were on that day.
    """
    run_id = passports.read(state / PASSPORT_NAME).payload.run_id
    if run_id != invitation.invite.run_id:
        _check_fingerprint(expected_fingerprint, run_id)
    return encode(Invite(run_id, invitation.invite.addresses))


def _load_member_key(key_file: Path) -> Identity:
    try:
        return Identity.load_or_make(key_file)
    except IdentityError as error:
        raise IdentityError(f"{error} (--member-key names another file)") from None


class _Enrolment:
    """The dialogue with the user and with the bootstrap node, in which an invited party becomes a member."""

    def __init__(self, options: PeerOptions, invitation: Invitation, expected_fingerprint: str) -> None:
        self._options = options
        self._invitation = invitation
        self._expected_fingerprint = expected_fingerprint
        self._can_ask = has_terminal() and not (options.yes or expected_fingerprint)
        self._last_message = ""
        self._has_reached_node = False

    def greet(self) -> None:
        """Show whom the invitation is for, and have the user confirm that before it is used up."""
        invitation = self._invitation
        print_message(f"this invitation is for {invitation.name} in {name_of(invitation.country)}")
        if self._can_ask and not typer.confirm("is that you?", default=True, err=True):
            raise UsageError("the invitation is still unused: ask its sender for your own")

    def complete(
        self, member: Identity, restrictions: Restrictions, selection: DataSelection | None, key_file: Path
    ) -> KeyHistory:
        """Agree to the rules, wait until the others have signed too, and write the peer's passport.

        Returns:
            The member's keys, as the run knows them.
        """
        invitation = self._invitation
        peer_id = Identity.load_or_make(self._options.key_file).peer_id
        state = self._options.folder
        name_recovery_key = partial(make_recovery_key, state, recovery_key_file(state, key_file))
        applicant = Applicant(invitation, member, peer_id, name_recovery_key, key_file)

        # `wait` returns either because the applicant is a member, or with rules that it has yet to agree to.
        while True:
            rules = self._talk_to_node(partial(applicant.wait, show=self._show_missing))
            check_not_expired(rules.charter, unix_s())
            charter = applicant.founding or SignedCharter(charter=rules.charter)
            show_command = self._save_rules(charter, applicant.documents)
            if applicant.is_member:
                break

            self._check_usable(rules.charter, restrictions)
            if not self._ask_for_signature(rules, show_command, selection):
                self._talk_to_node(applicant.decline)
                remedy = "type the same line again" if applicant.is_founder else "ask for a new invitation"
                print_message(f"you have declined, and the others see that. If you change your mind, {remedy}")
                raise typer.Exit
            applicant.agree(rules)
            if not applicant.is_founder:
                print_message(
                    f"read this key fingerprint to the members, who sign for you: {key_fingerprint(member.peer_id)}"
                )

        passport = rules.issue_passport(member, peer_id, invitation.country, passports.RUN_END, unix_s())
        write_document(self._options.folder / PASSPORT_NAME, passports.encode(passport), PassportError)
        history = rules.history_with(member.peer_id)
        assert history is not None, "the rules have issued a passport with this key"
        return history

    def _save_rules(self, charter: SignedCharter, documents: Sequence[bytes]) -> str:
        """Write the full rules into the state folder, and return the command that shows them."""
        path = self._options.folder / _OFFERED_CHARTER_NAME
        files.write(path, charter)
        if not documents:
            return f"tapestry charter show {shell_word(path)}"

        folder = path.with_suffix("")
        folder.mkdir(exist_ok=True)
        for number, data in enumerate(documents):  # They are read in the order of their names.
            write_document(folder / f"{number:05}-{digest_of(data)}.json", data, CharterError)
        return f"tapestry charter show {shell_word(path)} --documents {shell_word(folder)}"

    def _check_usable(self, charter: Charter, restrictions: Restrictions) -> None:
        """Check that this member can train in the run. After the last signature, the others would depend on it."""
        options = self._options
        cluster.check_run(options, charter)
        if charter.privacy.epsilon and options.trainer:
            raise UsageError("the run's differential privacy needs the built-in trainer: leave out --trainer")
        if not (charter.model.config_json or options.trainer or options.no_trainer or options.cluster):
            raise UsageError(
                'the run trains a model of its own: give --trainer "python SCRIPT" with the founder\'s script'
            )

        protections = {Privacy.DP, *protections_of(charter)}
        request = WorkRequest(Use.SHARED_BASE, self._invitation.country, charter, protections)
        denied = check_dispatch(ActivePolicy("", restrictions), request)
        if denied:
            raise PolicyError(f"{denied.reason}. Nothing was signed: tell the other members", denied.code)

    def _ask_for_signature(self, rules: Rules, show_command: str, selection: DataSelection | None) -> bool:
        """Show the terms, and return whether the member signs them. `--fingerprint` or `--yes` means yes."""
        for line in format_terms(rules, self._invitation.country):
            print_message(line)
        print_message(f"all rules: {show_command}")
        if selection is not None and not self._options.trainer:
            for line in (*describe_votes(selection, rules.charter), *warn_of_repetition(selection, rules.charter)):
                print_message(line)

        if self._expected_fingerprint:
            earlier_digests = digests_of(rules)[1:]
            if any(digest.startswith(self._expected_fingerprint) for digest in earlier_digests):
                print_message("the members have amended the charter since it had your fingerprint")
            else:
                _check_fingerprint(self._expected_fingerprint, rules.digest)
            return True
        if self._options.yes:
            print_message("--yes: signing without comparing the fingerprint, so you trust the bootstrap node")
            return True

        advice = "compare the fingerprint with the other members, by a call or another channel that you trust"
        if not self._can_ask:
            raise UsageError(f"nothing is signed yet: {advice}. Then type this line again with --fingerprint")
        print_message(advice)
        return typer.confirm("is it the same for all, and do you sign?", default=None, err=True)

    def _show_missing(self, signing: wire.Signing) -> None:
        missing = who_is_missing(signing.members)
        if missing:
            self._print_if_new(f"waiting; {missing}. Ctrl+C stops, and the same command resumes")

    def _print_if_new(self, text: str) -> None:
        if text != self._last_message:
            print_message(text)
            self._last_message = text

    def _talk_to_node[T](self, work: Callable[[Ask], Awaitable[T]]) -> T:
        """Run `work` with a function that sends requests to the bootstrap node.

        It dials with a throw-away key, like every command that only visits a run.
        """
        from peers.running.visiting import run_until_signal
        from swarm.node.discovery.network import fresh_identity, run_as_client

        addresses = [parse_join_address(text) for text in self._invitation.invite.addresses]

        async def work_on(network: "Network") -> T:
            return await work(partial(self._ask_node, network, addresses))

        with fresh_identity() as key:
            return run_until_signal(run_as_client(key, work_on))

    async def _ask_node(
        self, network: "Network", addresses: "list[Multiaddr]", request: wire.Frame, expected: UnionType
    ) -> Any:
        """Send a request to the bootstrap node, and return its answer. A node that has answered once is awaited."""
        from swarm.node.discovery.entry import dial_all, group_by_peer, unreachable_error
        from swarm.node.discovery.network import request_only_transport

        caller = Caller(request_only_transport(network.transport, Ledger(None, unix_s), serialization.CURRENT_RELEASE))
        failures = 0
        while True:
            for address in await dial_all(network.transport, group_by_peer(addresses)):
                self._has_reached_node = True
                with suppress(StreamLostError, ProtocolError, TimeoutError):
                    stream = await caller.open(peer_of(address), request, _ANSWER_LIMIT_S)
                    with closing(stream):
                        answer = stream.receive(expected, wire.MAX_CONTROL_BYTES)
                        return await asyncio.wait_for(answer, _ANSWER_LIMIT_S)

            if not self._has_reached_node:
                cause = f"nobody answers at {' or '.join(map(str, addresses))}"
                raise unreachable_error(network.transport, addresses, cause, "is the run's bootstrap node running?")
            failures += 1
            if failures > _SILENT_RETRIES:
                self._print_if_new("waiting until the bootstrap node answers again; nothing is lost")
            await asyncio.sleep(ASK_EVERY_S)


def _select_text(options: PeerOptions) -> DataSelection | None:
    """Return the files that the peer will train on, or None if it reads no data folder."""
    if options.data is None or options.cluster is not None:
        return None
    script_sees_folder = options.trainer is not None
    require_state_outside(options.folder, options.data, options.policy, script_sees_folder=script_sees_folder)
    exams, _ = split_withdrawn_exams(options)
    return select_data(options.data, options.policy, script_sees_folder=script_sees_folder, exams=exams)


def _text_restrictions(options: PeerOptions, selection: DataSelection | None, invitation: Invitation) -> Restrictions:
    """Return the restrictions on the member's text.

    Raises:
        UsageError: The machine or its text is in another country than the invitation says. The invitation then probably
            went to the wrong member, and is not used up.
    """
    countries = [options.country()]
    restrictions: list[Restrictions] = []
    if options.cluster is not None:
        on_updates, _ = cluster.job_restrictions(cluster.read_job_policy(options))
        restrictions = [on_updates]
    elif selection is not None:
        restrictions = [restrictions_of(file.dataset, selection.rules.isolation) for file in selection.trained]

    for restriction in restrictions:
        countries += restriction.residency or ()
    for country in countries:
        if country and country != invitation.country:
            raise UsageError(
                f"this invitation is for {invitation.name} in {name_of(invitation.country)}, and this machine or its "
                f"text is in {name_of(country)}. It was not used: ask its sender for your own"
            )
    return join_all(restrictions)


def _parse_fingerprint(text: str | None) -> str:
    """Return the hex digits of `--fingerprint`, or "" without it. The whole line of the terms may be pasted."""
    if text is None:
        return ""
    digits = re.sub(r"[\W_]", "", text).lower().removeprefix("fingerprint")
    if not re.fullmatch(f"[0-9a-f]{{{FINGERPRINT_DIGITS},64}}", digits):
        raise UsageError(f"--fingerprint takes all {FINGERPRINT_DIGITS} digits that the other members see, 0-9 and a-f")
    return digits


def _check_fingerprint(expected: str, digest: str) -> None:
    if not digest.startswith(expected):
        raise CharterError(
            f"this charter has the fingerprint {fingerprint(digest)}, and you expect {fingerprint(expected)}, so this "
            "command signs nothing. Compare again: if members see different ones, do not use this bootstrap node"
        )


def with_private_policy(options: PeerOptions) -> PeerOptions:
    """If the charter demands differential privacy, return the options with a copy of the policy that provides it."""
    charter = files.read(options.folder / _OFFERED_CHARTER_NAME).charter
    if not charter.privacy.epsilon or options.data is None or options.cluster:
        return options
    path = options.folder / _PRIVATE_POLICY_NAME
    spent_unit = read_unit_of_text(options.folder / SCRATCH_NAME / ACCOUNT)
    dp = write_policy(path, select_data(options.data, options.policy), charter, spent_unit)
    print_message(f"differential privacy, as the charter demands: epsilon {dp.epsilon:g} for each {dp.unit}")
    return replace(options, policy=path)


def _explain_abstention(options: PeerOptions, selection: DataSelection | None) -> None:
    """Tell a member whose policy allows no quality votes how to cast them. Only the member may relax its policy."""
    charter = files.read(options.folder / _OFFERED_CHARTER_NAME).charter
    if not isinstance(charter.quality, QualityVotes) or selection is None or casts_votes(selection, charter):
        return
    remedy = 'add a data set to your policy with uses = ["evaluation"], and with votes = true if it is private'
    is_protected = any(file.dataset.privacy is not Privacy.LICENCE for file in selection.trained)
    if not (charter.privacy.epsilon or is_protected):
        remedy += "; or give each data set that it trains on held_out_votes = true"
    print_message(f"this peer casts no votes on the model's quality. To vote, {remedy}")


def format_terms(rules: Rules, country: str) -> list[str]:
    """Return the terms that a member in this country signs, in at most twelve lines.

    All of them come from the charter, so the fingerprint covers them.
    """
    charter = rules.charter
    voters = rules.member_keys
    founders = charter.founders
    epsilon = charter.privacy.epsilon
    is_masked = isinstance(charter.aggregation, SecureSum)

    members = format_names(member.name for member in rules.active_members)
    if charter.admits_volunteers:
        members += "; anybody may also join as a volunteer"

    model = format_model_size(charter.model)
    origin = ", ".join(filter(None, (charter.model.origin.partition("@")[0], charter.model.licence)))
    if origin:
        model += f", from {origin}"
    predecessor = charter.run.predecessor
    if predecessor.run_id:
        model += f", continued from round {predecessor.round:,} of run {fingerprint(predecessor.run_id)}"

    sent = "gradients" if charter.training.mode == "gradient" else "model updates"
    if isinstance(charter.quality, QualityVotes):
        sent += ", votes on the model's quality"

    if epsilon:
        result = f"goes to all; differential privacy protects your examples, with epsilon {epsilon:g}"
    else:
        result = "goes to all, and may repeat passages of your text unless your policy asks for differential privacy"

    changeable = "who takes part" if is_masked else "who takes part, who reads updates"
    fixed = "the model"
    if is_masked:
        fixed += ", the masking"
    if epsilon:
        fixed += ", epsilon"

    rows = {
        "run": f"{charter.run.name}, until {datetime.fromtimestamp(charter.run.expires, UTC):%Y-%m-%d}",
        "members": members,
        "countries": _format_countries(charter.jurisdictions),
        "model": model,
        "leaves": f"{sent}, your address, and figures such as speed and loss; never your text or keys",
        "updates": _describe_update_readers(charter, country),
        "the result": result,
        "faults": describe_faults(charter, rules.revoked),
        "changes": f"{rules.threshold} of {len(voters)} members can change {changeable}, "
        "the voting, the weights, the rate and the end",
        "rollbacks": f"need {founders.threshold} of the {len(founders.keys)} founding members, even if some have left",
        "fixed": f"{fixed} and your own policy. You can leave at any time, with the model",
    }
    if predecessor.run_id:
        rows["your text"] = "this run knows no earlier withdrawal: first remove such text from your data folder"
    rows["fingerprint"] = fingerprint(rules.digest)
    return [f"  {name:12}{text}" for name, text in rows.items()]


def _format_countries(codes: tuple[str, ...]) -> str:
    """List all countries, however many there are, since the member's law may forbid a single one."""
    if len(codes) <= _MAX_COUNTRY_NAMES:
        return ", ".join(map(name_of, codes))
    return " ".join(codes)


def _describe_update_readers(charter: Charter, country: str) -> str:
    if isinstance(charter.aggregation, SecureSum):
        return "are masked: others see only the sum of at least three members"
    if charter.reduce.single_update_may_cross:
        return "are not masked: peers in all countries can read yours"

    own_regions = [region.jurisdictions for region in charter.regions if country in region.jurisdictions]
    readers = own_regions[0] if own_regions else (country,)
    text = f"are not masked: peers in {_format_countries(readers)} can read yours"
    if len(charter.regions) > 1:
        text += f"; others see sums of at least {charter.reduce.min_members} members"
    return text
