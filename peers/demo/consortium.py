"""Founds the demo's run, the *pilot*: creates its keys, tokenizer, initial weights, charter and passports.

The work is done by the commands `corpus pack`, `charter new`, `charter sign` and `passport issue`. A member's own key
is named `member-NAME`, and the key of its first peer `NAME`.
"""

import json
from pathlib import Path

from peers.data.shards.manifest import TOKENIZER_FOLDER
from peers.demo.commands import Commands, format_options
from peers.demo.members import PilotData, PilotMember, write_corpus_part
from peers.demo.settings import Settings
from peers.demo.text.regions import PilotRegion, write_region_folder
from swarm.charter import files
from swarm.identity.key import Identity

_TOKENIZER_SAMPLE_STRIDE = 4
"""The tokenizer learns from every fourth line. `corpus pack` also tokenizes that sample, but nobody trains on it."""


class Consortium:
    """The pilot's members and the documents of their run, which are stored in `settings.documents`."""

    def __init__(self, settings: Settings, pilot_data: PilotData, commands: Commands) -> None:
        """Write the keys, the tokenizer, the initial weights, and a charter that every member has signed."""
        self._settings = settings
        self._commands = commands
        self.members = pilot_data.members
        self.charter_path = settings.documents / "charter.toml"
        self.initial_weights_path = settings.documents / "charter.state0.safetensors"
        self.bytes_per_token = {region.name: 1.0 for region in pilot_data.regions}
        """The average length of a token in each region's text. Without a tokenizer, a token is one byte."""
        self.tokenizer: Path | None = None
        """The folder of the shared tokenizer, if the run has one."""

        settings.documents.mkdir(parents=True)
        corpus_folder = None
        if settings.setup.vocabulary:
            corpus_folder = self._train_tokenizer(pilot_data)
            self.tokenizer = corpus_folder / TOKENIZER_FOLDER

        self.bootstrap_id = self.peer_id("bootstrap")
        commands.run("charter", "new", self.charter_path, *self._prepare_charter_options(pilot_data, corpus_folder))
        for member in self.members:
            commands.run("charter", "sign", self.charter_path, "--identity", self.key(f"member-{member.name}"))
        self.charter = files.read(self.charter_path).charter

    def key(self, name: str) -> Path:
        """Return the key file of a member, a peer or the bootstrap node, and generate it on first use."""
        path = self._settings.documents / f"{name}.key"
        if not path.exists():
            # This is all that `tapestry keys new` does, and it saves the second that a process needs to start.
            Identity.generate().save(path)
        return path

    def peer_id(self, name: str) -> str:
        """Return the peer ID of the key with this name."""
        return Identity.load(self.key(name)).peer_id

    def issue_passport(self, member: PilotMember, name: str) -> Path:
        """Have `member` issue a passport to the peer whose key has this name, and return the passport's file."""
        path = self._settings.documents / f"{name}.passport.json"
        options = {
            "--charter": self.charter_path,
            "--identity": self.key(f"member-{member.name}"),
            "--peer": self.peer_id(name),
            "--jurisdiction": member.home,
        }
        self._commands.run("passport", "issue", path, *format_options(options))
        return path

    def _prepare_charter_options(self, pilot_data: PilotData, corpus_folder: Path | None) -> list[str]:
        """Write the model's config file, and return the options for `charter new`."""
        settings = self._settings
        setup = settings.setup
        config_file = settings.documents / "config.json"
        config_file.write_text(json.dumps(setup.model))

        regions: list[str] = []
        for region in pilot_data.regions:
            jurisdictions = sorted(set(region.jurisdictions.values()))
            regions.append(f"{region.name}={','.join(jurisdictions)}")

        names = [member.name for member in self.members]
        options = {
            "--name": "three-region pilot",
            "--valid-days": 7,
            "--config": config_file,
            "--corpus": corpus_folder,
            "--seed": settings.seed,
            "--region": regions,
            "--member": [f"member-{name}={self.peer_id(f'member-{name}')}" for name in names],
            "--genesis": [f"member-{name}={self.peer_id(name)}" for name in names],
            "--witness": self.bootstrap_id,
            # Let a single command change the run. By default, more than two thirds must approve with `run sign`.
            "--amend-threshold": 1,
            "--aggregation": "secure_sum",
            "--mask-across-regions": setup.masks_across_regions,
            "--rounds": settings.rounds,
            "--inner-steps": settings.inner_steps,
            "--batch-size": setup.batch_size,
            "--sequence-length": setup.sequence_length,
            "--inner-lr": setup.inner_lr,
            # Plain averaging is best for so short a run: 25 rounds gave 3.37 bits per byte, and 3.62 with momentum 0.5.
            "--outer-lr": 1,
            "--outer-momentum": 0,
        }
        return format_options(options)

    def _train_tokenizer(self, pilot_data: PilotData) -> Path:
        """Train one tokenizer on a sample of the open text of all regions, and measure `bytes_per_token` with it.

        Returns:
            The folder of the packed corpus, which contains the tokenizer.
        """
        documents = self._settings.documents
        vocabulary = self._settings.setup.vocabulary
        sample_folder = documents / "sample"
        corpus_folder = documents / "corpus"

        sampled_lines = slice(None, None, _TOKENIZER_SAMPLE_STRIDE)
        sample = write_corpus_part(pilot_data.corpus, documents / "lines", lambda _: sampled_lines)
        jurisdictions: dict[str, str] = {}
        for region in pilot_data.regions:
            jurisdictions.update(region.jurisdictions)
        write_region_folder(sample, PilotRegion("all", jurisdictions), sample_folder)
        packed = self._commands.run("corpus", "pack", sample_folder, "--out", corpus_folder, "--vocabulary", vocabulary)

        tokens_by_language = {source["language"]: source["tokens"] for source in packed["sources"]}
        for region in pilot_data.regions:
            size_bytes = sum(sample.train[language].stat().st_size for language in region.jurisdictions)
            token_count = sum(tokens_by_language[language] for language in region.jurisdictions)
            self.bytes_per_token[region.name] = size_bytes / token_count
        return corpus_folder
