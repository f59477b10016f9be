"""Documents of a soak: a charter with few members, and keys, passports and data for as many peers as are asked for."""

import json
from collections.abc import Sequence
from pathlib import Path

from peers.data.choice import select_data
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.models.initial_state import initial_state
from swarm.charter import files, manifest
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.signing import SignedCharter, run_id, sign_charter
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.initial_weights import write_initial_weights
from tests.processes.commands import run_as_process
from tests.processes.credentials import DAY_S, TINY_MODEL, write_labelled_text

REGIONS = {"eu": "DE", "asia": "JP"}
MEMBERS = ("ada", "bo", "cy", "dee")


class Credentials:
    """A run whose genesis peers are `genesis`. Other peers come later under a passport of one of its members."""

    def __init__(self, folder: Path, genesis: Sequence[str]) -> None:
        folder.mkdir(parents=True)
        self._folder = folder
        self._members = {name: Identity.generate() for name in MEMBERS}
        self._peers: dict[str, Identity] = {name: Identity.generate() for name in genesis}
        self.founder = Identity.generate()
        self.founder_key = folder / "founder.key"
        self.founder.save(self.founder_key)
        self.bootstrap_key = folder / "bootstrap.key"
        bootstrap = Identity.generate()
        bootstrap.save(self.bootstrap_key)
        self.witness = bootstrap.peer_id
        outer = manifest.Nesterov(lr=0.7, momentum=0.9)
        reduce = manifest.Reduce(chunk_elements=4096, min_contributors=1, single_update_may_cross=True)
        initial = initial_state(json.dumps(TINY_MODEL), 0, outer, reduce)
        created = int(unix_s()) - 10
        self.charter = manifest.Charter(
            run=manifest.RunTable(name="soak", created=created, expires=created + DAY_S),
            model=manifest.Model(
                config_json=json.dumps(TINY_MODEL),
                parameters=initial.parameters,
                schema_digest=initial.schema_digest,
                state_digest=initial.state_digest,
            ),
            training=manifest.Training(mode="diloco", inner_steps=4, batch_size=1, sequence_length=32),
            outer=outer,
            reduce=reduce,
            deadlines=manifest.Deadlines(floor_s=1.0, ceiling_s=10.0),
            regions=tuple(manifest.Region(name=name, jurisdictions=(code,)) for name, code in REGIONS.items()),
            members=tuple(manifest.Member(name=name, key=key.peer_id) for name, key in self._members.items()),
            founders=manifest.Founders(keys=(self.founder.peer_id,), threshold=1),
            genesis=manifest.Genesis(
                peers=tuple(key.peer_id for key in self._peers.values()), witnesses=(self.witness,)
            ),
        )
        self.run_id = run_id(self.charter)
        self.charter_path = folder / "charter.toml"
        files.write(self.charter_path, sign_charter(SignedCharter(charter=self.charter), self.founder))
        write_initial_weights(folder / "charter.state0.safetensors", initial.base)
        for name in genesis:
            self._write(name)

    def admit(self, name: str) -> None:
        """Create the key, passport and data of one more peer."""
        self._peers[name] = Identity.generate()
        self._write(name)

    def restart(self, state: Path, voting_peers: Sequence[str]) -> Path:
        """The founder's signed restart from the last record in a state folder, by the commands a person types."""
        document = self._folder / "restart.json"
        voters = [word for name in voting_peers for word in ("--peer", self.id(name))]
        argv = ("--charter", self.charter_path)
        results = [
            run_as_process(
                *("charter", "restart", "new", document, *argv, "--state", state, *voters, "--witness", self.witness)
            ),
            run_as_process("charter", "restart", "sign", document, *argv, "--identity", self.founder_key),
        ]
        assert all(run.returncode == 0 for run in results), [run.stderr for run in results]
        return document

    def id(self, name: str) -> PeerId:
        return self._peers[name].peer_id

    @property
    def names(self) -> dict[PeerId, str]:
        return {identity.peer_id: name for name, identity in self._peers.items()}

    @property
    def member_of(self) -> dict[str, str]:
        return {name: self._member(number) for number, name in enumerate(self._peers)}

    def key_path(self, name: str) -> Path:
        return self._folder / f"{name}.key"

    def passport_path(self, name: str) -> Path:
        return self._folder / f"{name}.passport"

    def trainer_data(self, name: str) -> TrainerData:
        """The data that a peer's trainer is given to read."""
        choice = select_data(self._folder / f"{name}-data", None)
        return TrainerData(trained=tuple(map(DataFile.of, choice.trained)), rules=choice.rules, digest=name)

    def _write(self, name: str) -> None:
        """Members and jurisdictions take turns, so that every region has peers of several members."""
        number = list(self._peers).index(name)
        identity = self._peers[name]
        identity.save(self.key_path(name))
        write_labelled_text(self._folder / f"{name}-data", name)
        member = self._members[self._member(number)]
        jurisdiction = list(REGIONS.values())[number % len(REGIONS)]
        signed = passports.issue(
            member, self.charter, identity.peer_id, jurisdiction, self.charter.run.expires, unix_s()
        )
        write_document(self.passport_path(name), passports.encode(signed), PassportError)

    def _member(self, number: int) -> str:
        return MEMBERS[number // len(REGIONS) % len(MEMBERS)]
