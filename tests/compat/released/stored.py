"""The stored files of a release: those of one small run, written by that release's own commands.

There is a COMMIT.tar.xz for each release; `make released` writes the next one (__main__.py). In it:

    charter.toml, amendment.json, revocation.json    signed by members; the last two are in force in the run
    keys/                                            keys and passports, made for this run alone
    data1, data2, data3                              labelled text of three peers
    state1, state2                                   state folders of peers that ended cleanly; state1 is an archive
    state3                                           state folder of a peer that was killed in the middle of a round
    boot                                             state folder of the bootstrap node, which is a witness
    build, bundle.tapestry                           a Sovereign Build on state1, and the bundle of the peer of state1
    expected-charter.json, expected-audit.json       that release's reports on the charter and on the ledger in state1
"""

import json
import tarfile
from pathlib import Path
from typing import Any

from swarm.chain.run import Run
from swarm.charter import files
from swarm.identity.key import Identity
from tests.processes.credentials import PeerCredentials

RELEASES = Path(__file__).parent
FIRST = "145fccb"
"""Commit of the first release."""
PUBLISHED = (FIRST, "7b796c8", "4de837a", "ba25376", "56a979c")
"""The commits of all releases, oldest first."""
NEWEST = PUBLISHED[-1]
PEERS = {"state1": "node1", "state2": "node2", "state3": "node3"}
"""Each peer's state folder, and its name in `keys`."""
WITNESS = "boot"
"""State folder of the bootstrap node."""
SUFFIX = ".tar.xz"


def unpack(commit: str, into: Path) -> Path:
    """Unpack the files of a release below `into`, and return the folder that holds them."""
    with tarfile.open(RELEASES / f"{commit}{SUFFIX}") as archive:
        archive.extractall(into, filter="data")
    return into / "fixture"


class StoredRelease:
    """The unpacked files of a release. They also give `tests.processes.conftest.Fleet` the credentials of its peers."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.charter_path = folder / "charter.toml"
        self.bootstrap_key = folder / "keys" / f"{WITNESS}.key"
        self.run = Run(files.read(self.charter_path).charter)
        self.peers = {state: Identity.load(folder / "keys" / f"{name}.key") for state, name in PEERS.items()}
        self.members = list(self.peers)
        """The peers that a fleet starts."""

    def of(self, state: str) -> PeerCredentials:
        """Return the files with which the peer of a state folder is started."""
        keys = self.folder / "keys"
        name = PEERS[state]
        data = self.folder / state.replace("state", "data")
        return PeerCredentials(self.peers[state].peer_id, keys / f"{name}.key", keys / f"{name}.pass", data)

    def expected(self, what: str) -> dict[str, Any]:
        """Return the report that the release has printed about its "charter" or in its "audit"."""
        return json.loads((self.folder / f"expected-{what}.json").read_text())

    def logged_events(self, state: str, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind that a peer of the release logged, in order, as plain JSON."""
        lines = (self.folder / state / "events.jsonl").read_text().splitlines()
        logged = [json.loads(line)["event"] for line in lines]
        return [event for event in logged if event["event"] == kind]

    def rounds_attended(self, state: str) -> set[int]:
        """Return the committed rounds whose roster included the peer of this state folder."""
        peer = self.peers[state].peer_id
        return {event["round"] for event in self.logged_events(state, "RoundCommitted") if peer in event["peers"]}

    def rounds_contributed(self, state: str) -> set[int]:
        """Return those of the attended rounds that counted this peer's update."""
        peer = self.peers[state].peer_id
        commits = self.logged_events(state, "RoundCommitted")
        return {event["round"] for event in commits if peer in event["contributors"]}

    def committed(self, state: str) -> dict[int, str]:
        """Return state digests by round, as a peer of the release logged them.

        The witness writes no events, so the digests for the rounds of its records come from the peer of state1.
        """
        if state == WITNESS:
            last_round = len(list((self.folder / WITNESS / "records").iterdir()))
            return {number: digest for number, digest in self.committed("state1").items() if number <= last_round}
        return {event["round"]: event["state_digest"] for event in self.logged_events(state, "RoundCommitted")}
