"""Fetches the charter and a passport for an additional bootstrap server, so that no file or secret has to be copied."""

from collections.abc import Callable
from pathlib import Path

from peers.running.visiting import run_until_signal
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import NetworkError, StateError
from swarm.net.invite import MAX_ADDRESSES, Invite, encode
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight import Preflight
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.store import snapshot_rounds


def await_admission(config: NodeConfig, report: Callable[[str], None], *, anyway: bool) -> tuple[Path, Path]:
    """Wait until a member has admitted this server, and return the files of its charter and its passport.

    Raises:
        TapestryError: The state folder is another peer's, the run cannot be reached, or nobody can dial this server.
    """
    assert config.run_id is not None, "an invite names its run"
    state = Path(config.state)
    charter = state / CHARTER_NAME
    passport = state / PASSPORT_NAME
    if not passport.exists() and snapshot_rounds(state):
        raise StateError(f"{state} belongs to another peer: give another --state, or --charter for the first server")
    if charter.exists() and passport.exists() and unix_s() < passports.read(passport).payload.expires:
        return charter, passport

    with StateLock(state):
        # The first preflight fetches the charter and tests the connection. The second one waits for the passport.
        findings = run_until_signal(Preflight(config).inspect())
        # A server counts as dialable for good, and would lead rounds that nobody can reach.
        if findings.reachable and findings.reachable.how in ("behind NAT", "through a proxy") and not anyway:
            raise NetworkError(f"nobody can dial this server: open {config.listen[0]}, or try --anyway")

        codes = files.read(charter).charter.jurisdictions
        code = UNNAMED_JURISDICTION if UNNAMED_JURISDICTION in codes else "COUNTRY"
        invite = encode(Invite(config.run_id, config.join[:MAX_ADDRESSES]))
        report("this server waits to be admitted. Type this line where the founder's or a member's key file KEY is:")
        report(f"tapestry admit {findings.peer_id} --invite {invite} --identity KEY --jurisdiction {code}")
        run_until_signal(Preflight(config).wait_for_passport())
    return charter, passport
