"""Founds the pilot's run as the tutorial does: `corpus pack`, `charter new`, `charter sign` and `passport issue`."""

import json
from pathlib import Path

from peers.data.shards.manifest import TOKENIZER_FOLDER
from peers.demo.commands import Commands, format_options
from peers.demo.members import PilotData, PilotMember, write_corpus_part
from peers.demo.settings import Settings
from peers.demo.text.regions import PilotRegion, write_region_folder
from swarm.charter import files
from swarm.identity.key import Identity

_SAMPLED = 4
"""The tokenizer learns from one line in so many. `corpus pack` also tokenizes them, and nobody trains on that."""


class Consortium:
    """The members, and the papers of their run in `settings.documents`."""

    def __init__(self, settings: Settings, pilot_data: PilotData, commands: Commands) -> None:
        """Writes the keys, the tokenizer, state 0, and the charter with every member's signature."""
        self._settings, self._commands = settings, commands
        self.members = pilot_data.members
        self.charter_path = settings.documents / "charter.toml"
        self.state0_path = settings.documents / "charter.state0.safetensors"
        self.bytes_per_token = {region.name: 1.0 for region in pilot_data.regions}
        settings.documents.mkdir(parents=True)
        corpus = self._pack_sample(pilot_data) if settings.setup.vocabulary else None
        self.tokenizer = None if corpus is None else corpus / TOKENIZER_FOLDER
        self.bootstrap_id = self.peer_id("bootstrap")
        commands.run("charter", "new", self.charter_path, *self._charter_options(pilot_data, corpus))
        for member in self.members:
            commands.run("charter", "sign", self.charter_path, "--identity", self.key(f"member-{member.name}"))
        self.charter = files.read(self.charter_path).charter

    def key(self, name: str) -> Path:
        """The key file of a member, a peer or the bootstrap node, made at its first use."""
        path = self._settings.documents / f"{name}.key"
        if not path.exists():
            Identity.generate().save(path)  # all that `tapestry keys new` does, without a second to start it
        return path

    def peer_id(self, name: str) -> str:
        return Identity.load(self.key(name)).peer_id

    def passport(self, member: PilotMember, name: str) -> Path:
        """Lets a member issue a passport to the peer with this key."""
        path = self._settings.documents / f"{name}.passport.json"
        options = {
            "--charter": self.charter_path,
            "--identity": self.key(f"member-{member.name}"),
            "--peer": self.peer_id(name),
            "--jurisdiction": member.home,
        }
        self._commands.run("passport", "issue", path, *format_options(options))
        return path

    def _charter_options(self, pilot_data: PilotData, corpus: Path | None) -> list[str]:
        settings, terms = self._settings, self._settings.setup
        config = settings.documents / "config.json"
        config.write_text(json.dumps(terms.model))
        names = [member.name for member in self.members]
        options = {
            "--name": "three-region pilot",
            "--valid-days": 7,
            "--config": config,
            "--corpus": corpus,
            "--seed": settings.seed,
            "--region": [
                f"{each.name}={','.join(sorted({*each.jurisdictions.values()}))}" for each in pilot_data.regions
            ],
            "--member": [f"member-{name}={self.peer_id(f'member-{name}')}" for name in names],
            "--genesis": [f"member-{name}={self.peer_id(name)}" for name in names],
            "--witness": self.bootstrap_id,
            "--amend-threshold": 1,  # so that one command steers; by default more than two thirds must `run sign` it
            "--aggregation": "secure_sum",
            "--mask-across-regions": terms.masks_across_regions,
            "--rounds": settings.rounds,
            "--inner-steps": settings.inner_steps,
            "--batch-size": terms.batch_size,
            "--sequence-length": terms.sequence_length,
            "--inner-lr": terms.inner_lr,
            # Plain averaging is best for so short a run: 25 rounds gave 3.37 bits per byte, and 3.62 with momentum 0.5.
            "--outer-lr": 1,
            "--outer-momentum": 0,
        }
        return format_options(options)

    def _pack_sample(self, pilot_data: PilotData) -> Path:
        """Trains one tokenizer on the open text of all regions. Returns the folder of the corpus that holds it."""
        documents, vocabulary = self._settings.documents, self._settings.setup.vocabulary
        sample = write_corpus_part(pilot_data.corpus, documents / "lines", lambda _: slice(None, None, _SAMPLED))
        everywhere = {language: home for each in pilot_data.regions for language, home in each.jurisdictions.items()}
        write_region_folder(sample, PilotRegion("all", everywhere), documents / "sample")
        out = documents / "corpus"
        packed = self._commands.run("corpus", "pack", documents / "sample", "--out", out, "--vocabulary", vocabulary)
        tokens = {source["language"]: source["tokens"] for source in packed["sources"]}
        for region in pilot_data.regions:
            size_bytes = sum(sample.train[language].stat().st_size for language in region.jurisdictions)
            self.bytes_per_token[region.name] = size_bytes / sum(tokens[language] for language in region.jurisdictions)
        return out
