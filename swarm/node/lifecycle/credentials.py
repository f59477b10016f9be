"""Gets the credentials that a peer needs to take part: the run's verified charter and a passport under it.

The charter comes from a file, from the swarm or, with no peer to ask, from the state folder, which remembers it. A
state folder belongs to one run for good.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import files, signing
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.countries import code_of, listed, named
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
from swarm.node.discovery.charters import ask_charter, verified
from swarm.node.lifecycle.config import NO_PASSPORT, NodeConfig
from swarm.node.lifecycle.paths import BROUGHT_NAME
from swarm.round.local_peer import VOLUNTEER_S
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch, protections_of
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.resume import leaves_of_zero, outer_zeros, read_state_zero
from swarm.storage.store import Store
from swarm.text.escaping import shell_word

_SLOW_ELEMENTS = 10**8
"""From this size on, taking state 0 in lasts seconds."""


class Credentials:
    """One peer's charter and passport. Every refusal is an error whose message says what a person must mend."""

    def __init__(self, config: NodeConfig, state: Path, identity: Identity, say: Callable[[str], None]) -> None:
        self.config = config
        self._kept = state / "charter.toml"
        self.trust = "pinned" if config.run_id is not None else "remembered" if self._kept.exists() else "first use"
        """Why the charter is trusted, in the words of `CharterReady`."""
        self._identity = identity
        self._say = say

    async def charter(self, door: AuditedTransport, joins: Sequence[Multiaddr]) -> tuple[bytes, Charter]:
        """Returns the founding charter's bytes and payload, verified, pinned and remembered.

        `passport` checks later whether the run has expired, by the charter in force.

        Raises:
            CharterError: the charter is not valid, or not that of the run that --run-id names.
            StateError: the state folder belongs to another run, or its copy is damaged.
            NetworkError: no peer gave a charter.
        """
        pinned = self.config.run_id
        if self.config.charter is not None:
            data, _ = files.load(Path(self.config.charter))
            charter = verified(data, pinned)
        elif joins:
            data, charter = await ask_charter(Caller(door), joins, pinned, self._say)
        else:
            self._read_kept()
            data = self._kept.read_bytes()
            charter = verified(data, pinned)
        if self._kept.exists() and signing.run_id(self._read_kept()) != signing.run_id(charter):
            folder = self._kept.parent
            raise StateError(f"the state folder {folder} belongs to another run: choose another --state")
        write_document(self._kept, data, CharterError)
        return data, charter

    def passport(self, run: Run, *, outlasts_run: bool = False) -> SignedPassport:
        """Returns the given passport, or a volunteer's own where the run admits volunteers.

        Args:
            run: the run under the rules in force.
            outlasts_run: whether this node starts after the run's expiry too, to give its model.

        Raises:
            CharterError: the run has expired.
            PassportError: there is no passport, or the charter refuses it.
            PolicyError: the peer's policy does not allow its data in this run, or in its jurisdiction.
        """
        now_s = unix_s()
        if not outlasts_run:
            signing.check_not_expired(run.charter, now_s)
        typed = self.config.jurisdiction or None
        typed = typed and code_of(typed, "--jurisdiction", run.charter.jurisdictions)
        if self.config.passport is not None:
            path = Path(self.config.passport)
            signed = passports.read(path)
            if signed.payload.role != "peer":
                raise PassportError(
                    f"{path} is an observer's passport: it is for `tapestry watch` and `dashboard` only"
                )
            if typed not in (None, says := signed.payload.jurisdiction):
                raise PassportError(f"the passport says jurisdiction {named(says)}, not {named(typed)}")
        elif run.charter.admits_volunteers:
            jurisdiction = typed or _only_jurisdiction(run.charter)
            expires_s = now_s + VOLUNTEER_S
            signed = passports.volunteer(self._identity, run.charter, jurisdiction, expires_s, now_s, run=run.id)
        else:
            raise PassportError(f"{NO_PASSPORT}: ask one for a passport and give --passport FILE")
        jurisdiction = signed.payload.jurisdiction
        protections = protections_of(run.charter).union(() if self.config.dp is None else (Privacy.DP,))
        request = WorkRequest(Use.SHARED_BASE, jurisdiction, run.charter, protections)
        denied = check_dispatch(ActivePolicy(self.config.policy, self.config.restrictions), request)
        if denied is not None and self.config.has_trainer:  # an auxiliary peer has no data
            raise PolicyError(denied.reason, denied.code)
        most, dp = run.charter.privacy.epsilon, self.config.dp
        if most and self.config.has_trainer and (dp is None or dp.epsilon > most):
            raise PolicyError(
                f'the charter demands differential privacy: give the data privacy = "dp" and an epsilon of at most '
                f"{most:g} in its policy (docs/explanations/threat-model.md), and use the built-in trainer",
                Reason.PRIVACY_MISSING,
            )
        held_out = self.config.held_out
        if held_out is not None and not held_out.may_be_used_in(jurisdiction):
            raise PolicyError(
                f"the policy's data for evaluation stays in {', '.join(sorted(held_out.residency or ()))}, "
                f"and this peer is in {jurisdiction}",
                Reason.OUTSIDE_RESIDENCY,
            )
        verdict = run.rules.admit(signed, self._identity.peer_id, now_s)
        if not isinstance(verdict, Admitted):
            why = run.rules.revoked.reason_for(signed)
            if why == LEAVES:
                line = f"tapestry export {shell_word(Path(self.config.state))} --out DIR"
                raise PassportError(f"{signed.payload.member} has left the run: `{line}` writes its model")
            refusal = f"the charter refuses this passport: {verdict.reason.value.replace('_', ' ')}"
            raise PassportError(f"{refusal}; the members have banned this peer: {why}" if why else refusal)
        return signed

    def _read_kept(self) -> Charter:
        """The charter that the state folder remembers. Raises StateError if it is damaged."""
        try:
            return files.read(self._kept).charter
        except CharterError as error:
            raise StateError(
                f"{self._kept} is damaged ({error}): move it away if this folder belongs to this run"
            ) from None


def run_before(state: Path) -> Run | None:
    """The run that this state folder belongs to; None if there is no charter in it that can be read."""
    try:
        return Run(files.read(state / "charter.toml").charter)
    except (UsageError, CharterError):
        return None


async def adopt_state_zero(config: NodeConfig, run: Run, store: Store, say: Callable[[str], None]) -> None:
    """Takes state 0 from this machine, to spare a download: from beside a charter file, or from the state folder."""
    state = Path(config.state)
    path = state / BROUGHT_NAME if config.charter is None else Path(config.charter).with_suffix(".state0.safetensors")
    # In threads: gigabytes are read and hashed, and others may wait for this peer's answers.
    await asyncio.to_thread(model_files.unpack, path, run.charter.model.files_digest, state)
    base_N = None if store.snapshots() else await asyncio.to_thread(read_state_zero, path)
    if base_N is not None and base_N.size >= _SLOW_ELEMENTS:
        say(f"checking and copying the model of round 0 ({4e-9 * base_N.size:.1f} GB)")
    if base_N is not None and await asyncio.to_thread(leaves_of_zero, run, base_N):
        await store.save_snapshot(0, (base_N, *outer_zeros(run)))
    elif base_N is not None:
        where = "on this machine" if config.charter is None else f"beside {config.charter}"
        say(f"the state {where} is not the charter's state 0: asking the swarm for it")
    if config.charter is None:
        path.unlink(missing_ok=True)


def _only_jurisdiction(charter: Charter) -> str:
    codes = charter.jurisdictions
    if len(codes) == 1:
        return codes[0]
    if UNNAMED_JURISDICTION in codes:
        return UNNAMED_JURISDICTION
    raise PassportError(f"say whose law applies to this peer's data: --jurisdiction, one of {listed(sorted(codes))}")
