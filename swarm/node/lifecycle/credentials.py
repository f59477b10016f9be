"""Obtains the credentials that a peer needs to take part: the run's verified charter, and a passport that it accepts.

The charter comes from a file, from the swarm, or from the copy in the state folder if there is no peer to ask. That
copy also ties a state folder to one run for good. This module further imports initial weights that are already on the
machine.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import files, signing
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused
from swarm.charter.admission import Reason as RefusalReason
from swarm.charter.countries import code_of, format_countries, format_country
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter
from swarm.charter.passport import SignedPassport
from swarm.charter.revocation import LEAVES
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.corpora import model_files
from swarm.errors import CharterError, PassportError, PolicyError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.node.discovery.charters import ask_charter, decode_and_verify
from swarm.node.lifecycle.config import NO_PASSPORT, NodeConfig
from swarm.node.lifecycle.paths import LOCAL_WEIGHTS_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.platform.files import remove_file
from swarm.round.local_peer import VOLUNTEER_S
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch, protections_of
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.resume import initial_outer_state, initial_state_leaves, read_initial_weights
from swarm.storage.store import Store
from swarm.text.escaping import shell_word

_SLOW_ELEMENTS = 10**8
"""From this number of parameters onwards, importing the initial weights takes seconds, so the user is told."""


class Credentials:
    """Obtains one peer's charter and passport. Every refusal is an error whose message says what to fix."""

    def __init__(self, config: NodeConfig, state: Path, identity: Identity, notify: Callable[[str], None]) -> None:
        self.config = config
        self._stored_path = state / "charter.toml"
        self._identity = identity
        self._note = notify

        self.trust = "first use"
        """Why the charter is trusted, as `CharterReady` reports it.

        It is "pinned" if the user named the run's id, "remembered" if the state folder has the charter from an earlier
        start, and otherwise "first use".
        """
        if config.run_id is not None:
            self.trust = "pinned"
        elif self._stored_path.exists():
            self.trust = "remembered"

    async def charter(self, transport: AuditedTransport, joins: Sequence[Multiaddr]) -> tuple[bytes, Charter]:
        """Obtain, verify and store the founding charter, and return it both as bytes and decoded.

        Whether the run has expired depends on its amendments, so `passport` checks that later.

        Raises:
            CharterError: The charter is not valid, or is not that of the run which `--run-id` names.
            StateError: The state folder belongs to another run, or its copy of the charter is damaged.
            NetworkError: No peer served a charter.
        """
        pinned_id = self.config.run_id
        if self.config.charter is not None:
            data, _ = files.load(Path(self.config.charter))
            charter = decode_and_verify(data, pinned_id)
        elif joins:
            data, charter = await ask_charter(Caller(transport), joins, pinned_id, self._note)
        else:
            self._read_stored_charter()  # This gives a damaged copy the better error message.
            data = self._stored_path.read_bytes()
            charter = decode_and_verify(data, pinned_id)

        if self._stored_path.exists() and signing.run_id(self._read_stored_charter()) != signing.run_id(charter):
            folder = self._stored_path.parent
            raise StateError(f"the state folder {folder} belongs to another run: choose another --state")
        write_document(self._stored_path, data, CharterError)
        return data, charter

    def passport(self, run: Run, *, outlasts_run: bool = False) -> SignedPassport:
        """Return the configured passport, or in an open run a stored or self-signed one, if it admits this peer.

        Args:
            run: The run under the rules in force.
            outlasts_run: Whether this node also starts after the run has expired, to serve its model.

        Raises:
            CharterError: The run has expired.
            PassportError: There is no passport, or the charter refuses it.
            PolicyError: The peer's policy does not allow its data in this run, or in its jurisdiction.
        """
        now_s = unix_s()
        if not outlasts_run:
            signing.check_not_expired(run.charter, now_s)

        signed = self._read_or_sign_passport(run, now_s)
        self._check_data_policy(run.charter, signed.payload.jurisdiction)
        self._check_admission(run, signed, now_s)
        return signed

    def _read_or_sign_passport(self, run: Run, now_s: float) -> SignedPassport:
        requested = None
        if self.config.jurisdiction:
            requested = code_of(self.config.jurisdiction, "--jurisdiction", run.charter.jurisdictions)

        if self.config.passport is not None:
            path = Path(self.config.passport)
            signed = passports.read(path)
            if signed.payload.role != "peer":
                raise PassportError(
                    f"{path} is an observer's passport: it is for `tapestry watch` and `dashboard` only"
                )
            certified = signed.payload.jurisdiction
            if requested is not None and requested != certified:
                raise PassportError(
                    f"the passport says jurisdiction {format_country(certified)}, not {format_country(requested)}"
                )
            return signed

        if not run.charter.admits_volunteers:
            raise PassportError(f"{NO_PASSPORT}: ask one for a passport and give --passport FILE")
        jurisdiction = requested or _only_jurisdiction(run.charter)
        stored = self._stored_passport(run, now_s)
        if stored is not None and stored.payload.jurisdiction == jurisdiction:
            return stored
        expires_s = now_s + VOLUNTEER_S
        return passports.volunteer(self._identity, run.charter, jurisdiction, expires_s, now_s, run=run.id)

    def _stored_passport(self, run: Run, now_s: float) -> SignedPassport | None:
        """Return the passport with which a member has admitted this volunteer, unless it is damaged or has lapsed.

        A revoked one is returned too, so that a banned peer stops instead of coming back as a volunteer.
        """
        try:
            signed = passports.read(Path(self.config.state, PASSPORT_NAME))
        except UsageError, PassportError:
            return None
        verdict = run.rules.admit(signed, self._identity.peer_id, now_s)
        applies = isinstance(verdict, Admitted) or verdict == Refused(RefusalReason.REVOKED)
        return signed if applies and signed.payload.role == "peer" else None

    def _check_data_policy(self, charter: Charter, jurisdiction: str) -> None:
        """Raise `PolicyError` unless this peer's data may be used in this run and jurisdiction."""
        config = self.config
        if config.has_trainer:  # An auxiliary peer has no training data.
            protections = protections_of(charter)
            if config.dp is not None:
                protections |= {Privacy.DP}
            request = WorkRequest(Use.SHARED_BASE, jurisdiction, charter, protections)
            denied = check_dispatch(ActivePolicy(config.policy, config.restrictions), request)
            if denied is not None:
                raise PolicyError(denied.reason, denied.code)

            max_epsilon = charter.privacy.epsilon
            if max_epsilon and (config.dp is None or config.dp.epsilon > max_epsilon):
                raise PolicyError(
                    f'the charter demands differential privacy: give the data privacy = "dp" and an epsilon of at most '
                    f"{max_epsilon:g} in its policy (docs/explanations/threat-model.md), and use the built-in trainer",
                    Reason.PRIVACY_MISSING,
                )

        held_out = config.held_out
        if held_out is not None and not held_out.may_be_used_in(jurisdiction):
            raise PolicyError(
                f"the policy's data for evaluation stays in {', '.join(sorted(held_out.residency or ()))}, "
                f"and this peer is in {jurisdiction}",
                Reason.OUTSIDE_RESIDENCY,
            )

    def _check_admission(self, run: Run, signed: SignedPassport, now_s: float) -> None:
        """Raise `PassportError` with the reason if other peers would refuse this passport."""
        verdict = run.rules.admit(signed, self._identity.peer_id, now_s)
        if isinstance(verdict, Admitted):
            return

        advice = run.rules.why_key_change_excludes(signed)
        if advice:
            raise PassportError(advice)
        revocation_reason = run.rules.revocation_reason(signed)
        if revocation_reason == LEAVES:
            command = f"tapestry export {shell_word(Path(self.config.state))} --out DIR"
            raise PassportError(f"{signed.payload.member} has left the run: `{command}` writes its model")
        message = f"the charter refuses this passport: {verdict.reason.value.replace('_', ' ')}"
        if revocation_reason:
            message += f"; the members have banned this peer: {revocation_reason}"
        raise PassportError(message)

    def _read_stored_charter(self) -> Charter:
        """Return the charter in the state folder, or raise `StateError` if it is damaged."""
        try:
            return files.read(self._stored_path).charter
        except CharterError as error:
            raise StateError(
                f"{self._stored_path} is damaged ({error}): move it away if this folder belongs to this run"
            ) from None


def read_stored_run(state: Path) -> Run | None:
    """Return the run that a state folder belongs to, or None if it contains no readable charter."""
    try:
        return Run(files.read(state / "charter.toml").charter)
    except UsageError, CharterError:
        return None


async def import_initial_weights(config: NodeConfig, run: Run, store: Store, notify: Callable[[str], None]) -> None:
    """Import the run's initial weights from this machine if they are here, which saves a download.

    They may be beside the charter file, or in the state folder, from which the file is removed afterwards.
    """
    state = Path(config.state)
    path = (
        state / LOCAL_WEIGHTS_NAME
        if config.charter is None
        else Path(config.charter).with_suffix(".state0.safetensors")
    )
    # Gigabytes are read and hashed in threads, because other peers may be waiting for this one's answers.
    await asyncio.to_thread(model_files.unpack, path, run.charter.model.files_digest, state)
    base_N = None if store.snapshots() else await asyncio.to_thread(read_initial_weights, path)

    if base_N is not None:
        if base_N.size >= _SLOW_ELEMENTS:
            notify(f"checking and copying the model of round 0 ({4e-9 * base_N.size:.1f} GB)")
        verified_leaves = await asyncio.to_thread(initial_state_leaves, run, base_N)
        if verified_leaves:  # There are none if the weights do not match the charter's digest.
            await store.save_snapshot(0, (base_N, *initial_outer_state(run)))
        else:
            where = "on this machine" if config.charter is None else f"beside {config.charter}"
            notify(f"the weights {where} are not the charter's initial weights: asking the swarm for them")

    if config.charter is None:
        remove_file(path, missing_ok=True)


def _only_jurisdiction(charter: Charter) -> str:
    """Return the jurisdiction for a volunteer who named none, or raise `PassportError` if there is a real choice."""
    codes = charter.jurisdictions
    if len(codes) == 1:
        return codes[0]
    if UNNAMED_JURISDICTION in codes:
        return UNNAMED_JURISDICTION
    raise PassportError(
        f"say whose law applies to this peer's data: --jurisdiction, one of {format_countries(sorted(codes))}"
    )
