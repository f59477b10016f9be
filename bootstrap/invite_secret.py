"""Lets a server admit the peers that hold the secret in their invite, which is how a run of `swarm.start` admits.

Such a run is an ordinary members' run. The server only does what the founder would do with `tapestry admit`: it signs a
passport for the peer's own key. The secret therefore gives no power over the rules, and a single peer can be banned.
"""

import hmac
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.clock import unix_s
from swarm.errors import PassportError, StateError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import SECRET_BYTES, prove_secret
from swarm.node.lifecycle.paths import INVITE_SECRET_NAME, founder_key_path
from swarm.storage.disk import read_file, replace_file


@dataclass(frozen=True)
class SecretAdmission:
    """A run's secret, and the founder's key with which its holders are admitted."""

    charter: Charter
    founder: Identity
    secret: bytes = field(repr=False)

    @classmethod
    def load(cls, charter_file: Path) -> Self | None:
        """Read the secret beside a charter and the founder's key, or return None if the run has no secret.

        Raises:
            TapestryError: One of the files is missing or damaged.
        """
        folder = charter_file.absolute().parent
        secret = read_file(folder / INVITE_SECRET_NAME)
        if secret is None:
            return None
        if len(secret) != SECRET_BYTES:
            raise StateError(f"{folder / INVITE_SECRET_NAME} is damaged: delete it, and send everybody the new invite")

        key_file = founder_key_path(folder)
        if not key_file.exists():
            raise StateError(
                f"the founder's key {key_file} is missing, and the server admits peers with it: put it back"
            )
        return cls(files.read(charter_file).charter, Identity.load(key_file), secret)

    def issue_passport(self, peer: PeerId, request: wire.AskPassport) -> bytes | None:
        """Return a passport for the authenticated `peer`, or None unless its request proves that it has the secret."""
        if not hmac.compare_digest(request.proof, prove_secret(self.secret, peer)):
            return None
        jurisdiction = request.jurisdiction or UNNAMED_JURISDICTION
        try:
            signed = passports.issue(self.founder, self.charter, peer, jurisdiction, passports.RUN_END, unix_s())
        except PassportError:
            return None
        return passports.encode(signed)


def create_secret(folder: Path) -> None:
    """Give the run in `folder` a secret, unless it has one."""
    secret_file = folder / INVITE_SECRET_NAME
    if not secret_file.exists():
        replace_file(secret_file, [secrets.token_bytes(SECRET_BYTES)], mode=0o600)
