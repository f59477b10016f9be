"""Writes the stored run of a consortium whose members have changed its rules, and have then rolled it back.

ada, bo, cy and di found the run. Rounds are committed between these decisions:

 1. ada, bo and di admit eva, with no signature to spare.
 2. All the others expel di.
 3. bo replaces its member key with bo-new.key.
 4. ada, bo and cy roll the model back to before the admission.

A rollback keeps the rules, so the members are now ada, bo, cy and eva, as decided.json says. Release 0.11 instead
applies the expulsion first, finds the admission a signature short, and continues without eva. The true order survives
in the abandoned records, STATE/records/*.damaged.

Every key is kept, as NAME-member.key and NAME-recovery.key. The peers have stand-in trainers, which keep the run short.
"""

import json
import re
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.epochs import digest_of
from swarm.identity.key import Identity
from swarm.storage.store import DiskStore
from tests.compat.released.stored_runs import CHARTER, DECIDED, SERVER, StoredRun
from tests.compat.released.writing import DAYS, MODEL, STEPS, end, invite_founders, save_commands, write_member_data
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_json, unwrap, wait_for
from tests.processes.conftest import LOOPBACK

FOUNDERS = {"ada": "DE", "bo": "FR", "cy": "JP", "di": "BR"}
_ROUNDS_BETWEEN_DECISIONS = 2


def write_governed() -> StoredRun:
    """Write the run into the current folder."""
    Path("model.json").write_text(json.dumps(MODEL))
    members = [f"--member={name}={country}" for name, country in FOUNDERS.items()]
    run_json("found", "run", "--name=governed", "--config=model.json", "--secure", "--days", DAYS, *members, *STEPS)
    founded = invite_founders(FOUNDERS, port=31411)

    with founded.running(dict.fromkeys(FOUNDERS, STAND_IN_TRAINER)) as peers, ExitStack() as stack:
        wait_for_rounds_of(peers, *FOUNDERS)
        consortium = Consortium(peers["ada"])

        options = [consortium.invite("eva", "IT"), "--yes", "--data", str(write_member_data("eva", "IT"))]
        peers["eva"] = Peer(Path.cwd() / "eva", *options, *STAND_IN_TRAINER, "--listen", LOOPBACK, subcommand="join")
        stack.callback(peers["eva"].kill)
        consortium.admit("eva", signers=("ada", "bo", "di"))
        wait_for_rounds_of(peers, *FOUNDERS, "eva")

        remaining = ("ada", "bo", "cy", "eva")
        consortium.expel("di", signers=remaining)
        wait_for_rounds_of(peers, *remaining)

        consortium.replace_key("bo")
        wait_for_rounds_of(peers, *remaining)

        consortium.roll_back(signers=("ada", "bo", "cy"))
        wait_for_rounds_of(peers, "ada", "bo", "cy")
        # A peer that the rules refuse may have ended by itself.
        end(*(peers[name] for name in ("cy", "bo", "ada", "eva", "di", SERVER) if peers[name].is_running))

    Path(DECIDED).write_text(json.dumps(consortium.describe(), indent=1))
    return save_commands(founded.commands | {"eva": ["join", *options]})


def wait_for_rounds_of(peers: dict[str, Peer], *names: str) -> None:
    """Wait until ada has committed further rounds with the updates of all these members."""
    peer_ids = {peers[name].wait_for(events.NodeStarted).peer for name in names}

    # Count events and not round numbers, because a rollback lowers those.
    def count_rounds() -> int:
        return sum(peer_ids <= set(event.trained) for event in peers["ada"].events_of(events.RoundCommitted))

    wanted = count_rounds() + _ROUNDS_BETWEEN_DECISIONS
    wait_for(f"rounds of {', '.join(names)}", lambda: count_rounds() >= wanted)


class Consortium:
    """Runs the members' commands, and notes what they decide without asking the release for the resulting rules."""

    def __init__(self, ada: Peer) -> None:
        self._ada = ada
        self._invite = self._read_screen(r"the run's invite, for [^:]*: (\w+)")
        self._key_files = {name: f"{name}-member.key" for name in FOUNDERS}
        """The current key of each member that has not been expelled."""
        self._decisions: list[dict[str, Any]] = []

    def invite(self, name: str, country: str) -> str:
        """Return ada's invitation for a newcomer."""
        return self._steer("ada", "invite", f"{name}={country}")["invitation"]

    def admit(self, name: str, signers: Sequence[str]) -> None:
        """Sign the proposal that an invited newcomer's `join` makes."""
        proposal = self._read_screen(rf"proposal (\w+): [^:]*new member {name}")
        self._sign(proposal, signers)
        self._key_files[name] = f"{name}-member.key"
        self._decisions.append({"action": "admit", "member": name, "signers": signers})

    def expel(self, name: str, signers: Sequence[str]) -> None:
        """Revoke a member's key. The first signer writes the file, and the others sign that file."""
        proposer, *others = signers
        rules = ("--charter", CHARTER, "--documents", f"{proposer}/governance")
        expelled = ("--member", self._key_of(name), "--reason", "expelled")
        run_json("passport", "revoke", "expulsion.json", *rules, *expelled, "--identity", self._key_files[proposer])
        reports = [self._steer(signer, "sign", "expulsion.json") for signer in others]
        assert reports[-1]["in_force"], reports
        del self._key_files[name]
        self._decisions.append({"action": "expel", "member": name, "signers": signers})

    def replace_key(self, name: str) -> None:
        """Make a planned change of a member's key, which the old key signs."""
        new_file = f"{name}-new.key"
        self._steer(name, "rekey", "--new", new_file)
        self._key_files[name] = new_file
        self._decisions.append({"action": "rekey", "member": name, "signers": [name]})

    def roll_back(self, signers: Sequence[str]) -> None:
        """Go back to before the first decision, after noting which of the abandoned records carried each one."""
        for decision, recorded in zip(self._decisions, self._recorded_documents(), strict=True):
            decision.update(recorded)
        proposer, *others = signers
        proposed = self._steer(proposer, "rollback", "--before", self._decisions[0]["round"])
        self._sign(proposed["proposal"], others)
        switched = self._ada.wait_for(events.ChainSwitched)
        rounds = {"from_round": switched.from_round, "to_round": switched.fork_round}
        self._decisions.append({"action": "rollback", "signers": signers, **rounds})

    def describe(self) -> dict[str, Any]:
        """Return the decisions in their order, and the members and keys that they leave."""
        return {
            "decisions": self._decisions,
            "members": {name: self._key_of(name) for name in self._key_files},
            "key_files": self._key_files,
        }

    def _recorded_documents(self) -> list[dict[str, Any]]:
        run = Run(files.read(Path(CHARTER)).charter)
        store = DiskStore(self._ada.state, read_only=True)
        recorded = []
        for position, decided in walk_stored_chain(run, store.load_record):
            recorded += [{"round": position.round, "digest": digest_of(data)} for data in decided.value.documents]
        return recorded

    def _sign(self, proposal: str, signers: Sequence[str]) -> None:
        reports = [self._steer(signer, "sign", "--proposal", proposal) for signer in signers]
        assert reports[-1]["in_force"], reports

    def _steer(self, member: str, command: str, *arguments: object) -> dict[str, Any]:
        return run_json("run", command, self._invite, "--identity", self._key_files[member], *arguments)

    def _key_of(self, member: str) -> str:
        return Identity.load(Path(self._key_files[member])).peer_id

    def _read_screen(self, pattern: str) -> str:
        """Wait until ada's peer has printed a match, and return its group."""
        wait_for(pattern, lambda: re.search(pattern, unwrap(self._ada.output)) is not None)
        return re.findall(pattern, unwrap(self._ada.output))[0]
