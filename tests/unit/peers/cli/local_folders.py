"""Writes the folders that `tapestry found`, `bootstrap` and `join` leave on a machine, for a run of three members."""

from pathlib import Path

from swarm.charter import files
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.clock import unix_s
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from tests.governing import change_charter
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter


class LocalFolders:
    """A run whose members have the first three of `MEMBER_KEYS`. The first is its founder."""

    def __init__(self, name: str) -> None:
        now_s = int(unix_s())
        run = {"name": name, "created": now_s - 10, "expires": now_s + 86_400}
        charter = change_charter(small_charter(), members=small_charter().members[:3], needs="0.11", run=run)
        self.rules = Rules.genesis(charter)
        self.invite = self._invite_at(4001)

    def _invite_at(self, port: int) -> str:
        return encode(Invite(self.rules.run_id, (f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_identity(0).peer_id}",)))

    def write_charter(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        files.write(folder / CHARTER_NAME, sign_charter(SignedCharter(charter=self.rules.charter), MEMBER_KEYS[0]))

    def write_invite(self, folder: Path, port: int = 4001) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / INVITE_NAME).write_text(self._invite_at(port))

    def write_state(self, folder: Path) -> None:
        self.write_charter(folder)
        self.write_invite(folder)

    def write_document(self, folder: Path, document: bytes) -> None:
        (folder / "governance").mkdir(parents=True, exist_ok=True)
        (folder / "governance" / f"{digest_of(document)[:16]}.json").write_bytes(document)
