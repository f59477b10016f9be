"""The stages of a consortium's life. Each types what the screens or the manual suggest, and checks the outcome.

Only `found` gets other options than the manual's, which make the model and its rounds small.
"""

import json
import shlex
import shutil
from collections.abc import Mapping, Sequence
from typing import Any

from peers.privacy.extraction import read_canaries
from swarm import events
from tests.lab.life.machines import Machine, Screen, fill_in, from_manual, wait_until
from tests.lab.life.members import COUNTRIES, DATA_FOLDER, Member
from tests.processes.charters import write_model_config

_SIZES = "--sequence-length 64 --batch-size 8 --inner-steps 10 --inner-lr 0.01 --rounds 400"
NEWCOMERS = {"lyon": "FR", "sevilla": "ES"}
"""Members that are admitted later. They only vote, which leaves the two cores to the founders' trainers."""
_LETTERS = "letters"
_REPETITIONS_OF_SECRETS = 200
_HEALTHY_ROUNDS = 2
"""The rounds after which the run counts as healthy again."""


class Life:
    """A secure run of three members. `machines` has one for each member and newcomer, and two for the server."""

    def __init__(self, machines: Mapping[str, Machine]) -> None:
        self._machines = machines
        self.members: dict[str, Member] = {}
        self._newcomers: dict[str, Member] = {}
        self.figures: dict[str, Any] = {}

    def enrol(self, sizes: str = _SIZES) -> None:
        """Found a run of these sizes. Each member joins with a folder without a policy, and answers the questions."""
        machine = self._machines["server"]
        members = " ".join(f"--member {name}={country}" for name, country in COUNTRIES.items())
        config = write_model_config(machine.home, hidden_size=64, intermediate_size=128)
        founded = machine.run(f"tapestry found run --name life --secure {members} --config {config} {sizes}")
        self._server_line = founded.read(r"(tapestry bootstrap .*)")
        self._server = machine.start(self._server_line)

        for name in COUNTRIES:
            invitation_line = self._server.read(rf"{name}: (tapestry join \w+)")
            self.members[name] = Member(self._machines[name], invitation_line)
        for member in self.members.values():
            member.read_enrolment()
            member.screen.read(r"would read your .* of text about \d+ times")
        self._wait_until_healthy()

    def add_documents(self) -> None:
        """Madrid adds letters with planted secrets. Its peer mentions them, and reads them after a restart."""
        madrid = self.members["madrid"]
        madrid.machine.report("tapestry audit canaries --out canaries.json --count 2")
        sentences = [canary.text for canary in read_canaries(madrid.machine.home / "canaries.json")]
        letters = [
            f"Letter {number}. {sentence}" for number in range(_REPETITIONS_OF_SECRETS) for sentence in sentences
        ]
        folder = madrid.machine.home / DATA_FOLDER / _LETTERS
        folder.mkdir()
        (folder / "letters.txt").write_text("\n".join(letters), "utf-8")

        madrid.screen.read(r"1 file \(letters/letters.txt\). To use")
        madrid.screen.interrupt()
        madrid.start_peer()
        # The first of these rounds may count an update from before the restart, but the second has seen the letters.
        madrid.wait_for_full_rounds(2)
        self._round_with_letters = madrid.events_of(events.RoundCommitted)[-1].round

    def lose_a_disk(self) -> None:
        """Berlin loses its state folder and its member key at once. Only the recovery key was elsewhere."""
        berlin = self.members["berlin"]
        berlin.screen.kill_all_processes()
        self.members["paris"].screen.read(r"Waiting for berlin")
        shutil.rmtree(berlin.machine.home / "state")

        refusal = berlin.machine.run(berlin.join_line, exit_code=1)
        suggested = refusal.read(r"`(tapestry run rekey [^`]+)`")
        berlin.machine.run(_with_option(suggested, "--identity", berlin.recovery_key))
        berlin.start_peer()
        self._wait_until_healthy()

    def restore_a_backup(self) -> None:
        """Paris goes back to an older copy of its state folder, and is not taken for a forger."""
        paris = self.members["paris"]
        backup = paris.machine.home / "backup"
        paris.screen.interrupt()
        shutil.copytree(paris.state, backup)
        paris.start_peer()
        paris.wait_for_full_rounds(2 * _HEALTHY_ROUNDS)

        paris.screen.interrupt()
        shutil.rmtree(paris.state)
        shutil.copytree(backup, paris.state)
        paris.start_peer().read(r"this state folder is an older copy")
        self._wait_until_healthy()

    def lose_a_key(self) -> None:
        """Paris loses its member key while its peer runs, and replaces it with the recovery key."""
        paris = self.members["paris"]
        paris.key.unlink()
        paris.key = paris.machine.home / "paris-new.key"
        values = paris.placeholders | {"paris-recovery.key": paris.recovery_key}
        paris.machine.run(from_manual("guides/members.md", "tapestry run rekey", values))
        self._wait_until_healthy()

    def move_the_server(self) -> None:
        """The server moves to another address with its folders, and the members learn the new invite."""
        old_machine = self._machines["server"]
        new_machine = self._machines["new-server"]
        self._server.interrupt()
        shutil.copytree(old_machine.home, new_machine.home, dirs_exist_ok=True)
        self._server = new_machine.start(self._server_line)

        new_invite = self._server.read(r"The new invite: (\w+)")
        for member in self.members.values():
            assert member.invite != new_invite
            member.invite = member.screen.read(r"The new invite: (\w+)\n")
            assert member.invite == new_invite
        self._wait_until_healthy()

    def admit_two_members(self) -> None:
        """The founders admit Lyon. Sevilla then gets just enough signatures, of which one is Lyon's."""
        berlin, paris, madrid = self.members.values()
        lyon = self._admit("lyon", [berlin, paris, madrid])
        self._admit("sevilla", [berlin, paris, lyon])
        self._wait_until_healthy()

    def expel_a_sponsor(self) -> None:
        """The others expel Lyon. Sevilla stays a member, also when its peer starts again."""
        berlin, paris, madrid = self.members.values()
        lyon, sevilla = self._newcomers.values()
        proposed = berlin.machine.run(from_manual("guides/members.md", "tapestry run expel", {"recife": lyon.name}))
        line = proposed.read(r"(tapestry run sign [^`\n]*)")
        for member in (paris, madrid, sevilla):
            member.machine.run(fill_in(line, member.placeholders))
        assert lyon.screen.wait() == 1, lyon.screen.text
        lyon.screen.read(r"the run no longer admits this peer")

        sevilla.screen.interrupt()
        sevilla.start_peer()
        sevilla.wait_for_full_rounds(_HEALTHY_ROUNDS)

    def let_the_newcomer_leave(self) -> None:
        """The rollback has undone the rounds of both admissions, but Sevilla is still a member, and can leave."""
        lyon, sevilla = self._newcomers.values()
        sevilla.wait_for_full_rounds(_HEALTHY_ROUNDS)
        assert sevilla.events_of(events.ChainSwitched), "its peer has followed the rollback"
        assert lyon.start_peer().wait() == 1, lyon.screen.text

        sevilla.machine.run(from_manual("guides/members.md", "tapestry run leave", {}))
        sevilla.screen.read(r"sevilla has left the run")
        self._wait_until_healthy()

    def learn_the_secrets(self) -> None:
        """Train until Madrid's secrets can be extracted from an export."""
        madrid = self.members["madrid"]
        madrid.wait_for_full_rounds(30)
        madrid.machine.run(f"tapestry export {madrid.state} --out before --dtype float32")
        self.figures["extraction_before"] = self._extract_secrets("before")

    def withdraw_and_retrain(self) -> None:
        """Madrid withdraws its letters, the others sign, and the run returns to the last base without them."""
        madrid = self.members["madrid"]
        # `join` has named the data set for later files after the data folder, and the letters are all that it has.
        values = madrid.placeholders | {"parliament debates": DATA_FOLDER}
        withdrawn = madrid.machine.run(from_manual("guides/audit.md", "tapestry run withdraw", values))
        self._sign_as_others(madrid, withdrawn)

        for member in self.members.values():
            wait_until(
                f"the rollback at {member.name}", lambda member=member: bool(member.events_of(events.ChainSwitched))
            )
        switched = madrid.events_of(events.ChainSwitched)[-1]
        self.figures["withdrawn_in_round"] = switched.from_round
        self.figures["retrained_from_round"] = switched.fork_round
        # Madrid's peer has kept the base from before the letters, and gives it to the others even from behind NAT.
        assert 0 < switched.fork_round < self._round_with_letters
        self._wait_until_healthy()

    def retrain_as_long_as_before(self) -> None:
        """Train until the model has had as many rounds as the one that knew the secrets."""
        madrid = self.members["madrid"]
        while madrid.events_of(events.RoundCommitted)[-1].round < self.figures["withdrawn_in_round"]:
            madrid.wait_for_full_rounds(1)

    def finish_with_a_machine_off(self) -> None:
        """The run finishes while Paris's peer is off. Paris learns that later, and gets the model from Berlin."""
        berlin, paris, madrid = self.members.values()
        paris.screen.interrupt()
        proposed = berlin.machine.run(from_manual("guides/steering.md", "tapestry run finish", {}) + " --rounds 2")
        self._sign_as_others(berlin, proposed)
        for member in (berlin, madrid):
            member.screen.read(r"paris missed the finish, so this peer stays")
            member.screen.read(r"gives its model until Ctrl\+C")
        for member in (berlin, madrid):
            member.screen.interrupt()
        self.figures["last_round"] = int(berlin.screen.read(r"the final model, of round (\d+), is verified"))

        late = paris.start_peer()
        assert late.wait() == 0, late.text
        late.read(r"the run has finished with round \d+, and no peer with the final model is online")

        giver = berlin.machine.start(berlin.screen.read(r"off at the finish: (.*)"))
        giver.read(r"gives its model until Ctrl\+C")
        assert paris.start_peer().wait() == 0, paris.screen.text
        giver.interrupt()

    def export(self) -> None:
        """Every member exports the same model, whose lineage shows a stranger that it was retrained."""
        weights: set[bytes] = set()
        for member in self.members.values():
            line = from_manual("guides/export.md", "tapestry export STATE --out model/ --dtype", member.placeholders)
            member.machine.report(line)
            weights.add((member.machine.home / "model/model.safetensors").read_bytes())
        assert len(weights) == 1

        paris = self.members["paris"]
        stranger = self._machines["server"]
        shutil.copytree(paris.machine.home / "model", stranger.home / "model")
        values = {"RUN_ID": paris.events_of(events.NodeStarted)[-1].run_id}
        line = from_manual("guides/export.md", "tapestry lineage verify model/ --run-id", values)
        verdict = stranger.report(line)
        assert not verdict["affected"]
        assert [withdrawal["effect"] for withdrawal in verdict["withdrawals"]] == ["retrained"]

    def check_the_secrets_are_gone(self) -> None:
        """The final model does not know the secrets, and the earlier export is reported as affected."""
        madrid = self.members["madrid"]
        self.figures["extraction_after"] = self._extract_secrets("model")
        madrid.machine.run(f"tapestry eval {madrid.state}")
        values = madrid.placeholders | {"model/": "before/"}
        madrid.machine.run(
            from_manual("guides/export.md", "tapestry lineage verify model/ --state", values), exit_code=1
        )

    def audit(self) -> None:
        """Each member's audit names the other members with their countries, and nobody has been accused."""
        for member in self.members.values():
            line = f"tapestry audit verify {member.state} --html audit.html"
            report = member.machine.report(line)["report"]
            peers = [recipient for recipient in report["recipients"] if recipient["role"] == "peer"]
            named = {peer["member"]: peer["countries"] for peer in peers}
            page = (member.machine.home / "audit.html").read_text("utf-8")
            for name in COUNTRIES.keys() - {member.name}:
                assert named[name] == [COUNTRIES[name]]
                assert name in page
            for kind in (events.OwnerRefused, events.EvidenceKept, events.RunHalted):
                assert member.events_of(kind) == []

    def _admit(self, name: str, sponsors: Sequence[Member]) -> Member:
        """Invite a newcomer, let it join, and have these members sign its admission."""
        values = {"lyon=FR": f"{name}={NEWCOMERS[name]}"}
        invited = sponsors[0].machine.run(from_manual("guides/members.md", "tapestry run invite", values))
        newcomer = Member(self._machines[name], invited.read(rf"{name}: (tapestry join \w+)"), trains=False)

        def is_proposed() -> bool:
            latest = sponsors[0].events_of(events.MembersAwaited)[-1:]
            return any(name in str(event.proposals) for event in latest)

        wait_until(f"the proposal to admit {name}", is_proposed)
        for sponsor in sponsors:
            sponsor.machine.run(from_manual("guides/members.md", "tapestry run sign", {}))
        newcomer.read_enrolment()
        wait_until(f"a round at {name}", lambda: bool(newcomer.events_of(events.RoundCommitted)))
        self._newcomers[name] = newcomer
        return newcomer

    def _wait_until_healthy(self) -> None:
        wanted = {member: member.count_full_rounds() + _HEALTHY_ROUNDS for member in self.members.values()}
        wait_until(
            f"{_HEALTHY_ROUNDS} rounds with all members",
            lambda: all(member.count_full_rounds() >= count for member, count in wanted.items()),
        )

    def _sign_as_others(self, proposer: Member, proposed: Screen) -> None:
        """Type the line that a proposal's command has suggested on the other members' machines."""
        line = proposed.read(r"(tapestry run sign [^`\n]*)")
        for member in self.members.values():
            if member is not proposer:
                member.machine.run(fill_in(line, member.placeholders))

    def _extract_secrets(self, folder: str) -> dict[str, Any]:
        screen = self.members["madrid"].machine.start(
            f"tapestry audit extraction {folder} --canaries canaries.json --json"
        )
        screen.wait()
        return _document_on(screen)


def _with_option(line: str, option: str, value: object) -> str:
    """Return a suggested command with the user's own value for one option."""
    words = shlex.split(line)
    words[words.index(option) + 1] = str(value)
    return shlex.join(words)


def _document_on(screen: Screen) -> dict[str, Any]:
    """Return the document that a command with `--json` has printed among its messages."""
    return json.loads(screen.read(r'(?m)(\{".*\})$'))
