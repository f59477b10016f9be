"""Founds the demo's run, the *pilot*, with `tapestry found`, as the consortium tutorial does.

The tutorial adopts an open model. The pilot trains from scratch, so it writes an untrained model and adopts that.
`found` leaves a *draft* of the charter, which the members sign when their first peers join (`training.py`).

A member's own key is named `member-NAME`, and the key of its first peer `NAME`.
"""

import json
from pathlib import Path

from msgspec.structs import replace

from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
from peers.data.tokenizer import copy_tokenizer
from peers.data.tokens import config_of_tokens, read_tokenizer
from peers.demo.commands import Commands, format_options
from peers.demo.members import PilotData, PilotMember, write_corpus_part
from peers.demo.settings import Settings
from peers.demo.text.regions import PilotRegion, write_region_folder
from peers.founding.charter import initial_weights_path
from swarm.charter import files
from swarm.charter.manifest import SecureSum
from swarm.charter.model import with_tokens
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, CHARTER_NAME
from swarm.platform.files import remove_file

_TOKENIZER_SAMPLE_STRIDE = 4
"""The tokenizer learns from every fourth line. `corpus pack` also tokenizes that sample, but nobody trains on it."""


class Consortium:
    """The pilot's members and the documents of their run, which are stored in `settings.documents`."""

    def __init__(self, settings: Settings, pilot_data: PilotData, commands: Commands) -> None:
        """Write the tokenizer, the untrained model, and the draft of the charter."""
        self._settings = settings
        self._commands = commands
        self.members = pilot_data.members
        self.charter_path = settings.documents / CHARTER_NAME
        self.initial_weights_path = initial_weights_path(self.charter_path)
        self.bytes_per_token = {region.name: 1.0 for region in pilot_data.regions}
        """The average length of a token in each region's text. Without a tokenizer, a token is one byte."""
        self.tokenizer: Path | None = None
        """The folder of the shared tokenizer, if the run has one."""

        config = dict(settings.setup.model)
        if settings.setup.vocabulary:
            corpus_folder = self._train_tokenizer(pilot_data)
            self.tokenizer = corpus_folder / TOKENIZER_FOLDER
            config = _with_tokens_of(corpus_folder, config)
        self._write_untrained_model(config)

        commands.run("found", settings.documents, *self._found_options(pilot_data))
        if not settings.setup.masks_across_regions:
            self._mask_within_regions()
        self.charter = files.read(self.charter_path).charter
        """The draft, which differs from the signed charter only in the members' keys."""
        self.bootstrap_id = Identity.load(settings.documents / BOOTSTRAP_KEY_NAME).peer_id

    def key(self, name: str) -> Path:
        """Return the key file of a member or a peer, and generate it on first use."""
        path = self._settings.documents / f"{name}.key"
        if not path.exists():
            # This is all that `tapestry keys new` does, and it saves the second that a process needs to start.
            Identity.generate().save(path)
        return path

    def member_key(self, member: PilotMember) -> Path:
        """Return the file of the key with which a member signs the charter, its changes and passports."""
        return self.key(f"member-{member.name}")

    def peer_id(self, name: str) -> str:
        """Return the peer ID of the key with this name."""
        return Identity.load(self.key(name)).peer_id

    def issue_passport(self, member: PilotMember, name: str) -> Path:
        """Have `member` issue a passport to the peer whose key has this name, and return the passport's file."""
        path = self._settings.documents / f"{name}.passport.json"
        options = {
            "--charter": self.charter_path,
            "--identity": self.member_key(member),
            "--peer": self.peer_id(name),
            "--jurisdiction": member.home,
        }
        self._commands.run("passport", "issue", path, *format_options(options))
        return path

    def _write_untrained_model(self, config: dict[str, object]) -> None:
        """Write a `transformers` folder with seeded weights and the shared tokenizer."""
        from transformers.utils import logging

        from peers.models.model import build  # imports torch

        logging.disable_progress_bar()
        folder = self._settings.untrained_model
        build(json.dumps(config), self._settings.seed).save_pretrained(folder)
        if self.tokenizer is not None:
            copy_tokenizer(self.tokenizer, folder)

    def _found_options(self, pilot_data: PilotData) -> list[str]:
        settings = self._settings
        setup = settings.setup
        regions: list[str] = []
        for region in pilot_data.regions:
            jurisdictions = sorted(set(region.jurisdictions.values()))
            regions.append(f"{region.name}={','.join(jurisdictions)}")

        options = {
            "--name": "three-region pilot",
            "--secure": True,
            "--wait": True,  # as in the baselines, with which the run is compared at equal steps
            "--member": [f"{member.name}={member.home}" for member in self.members],
            "--region": regions,
            "--adopt": settings.untrained_model,
            "--valid-days": 7,
            "--rounds": settings.rounds,
            "--inner-steps": settings.inner_steps,
            "--batch-size": setup.batch_size,
            "--sequence-length": setup.sequence_length,
            "--inner-lr": setup.inner_lr,
        }
        return format_options(options)

    def _mask_within_regions(self) -> None:
        """Edit the draft so that each region has a secure sum of its own, for which `found` has no option."""
        draft = files.read(self.charter_path)
        aggregation = draft.charter.aggregation
        assert isinstance(aggregation, SecureSum), "the pilot always has secure sums"
        charter = replace(draft.charter, aggregation=replace(aggregation, across_regions=False))
        remove_file(self.charter_path)
        files.write(self.charter_path, replace(draft, charter=charter))

    def _train_tokenizer(self, pilot_data: PilotData) -> Path:
        """Train one tokenizer on a sample of the open text of all regions, and measure `bytes_per_token` with it.

        Returns:
            The folder of the packed corpus, which contains the tokenizer.
        """
        folder = self._settings.out / "tokenizer"
        vocabulary = self._settings.setup.vocabulary
        sample_folder = folder / "sample"
        corpus_folder = folder / "corpus"

        sampled_lines = slice(None, None, _TOKENIZER_SAMPLE_STRIDE)
        sample = write_corpus_part(pilot_data.corpus, folder / "lines", lambda _: sampled_lines)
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


def _with_tokens_of(corpus_folder: Path, config: dict[str, object]) -> dict[str, object]:
    """Return a model's config with the vocabulary and the special tokens of a packed corpus."""
    manifest = read_manifest(corpus_folder)
    bos = read_tokenizer(corpus_folder / TOKENIZER_FOLDER).bos
    return with_tokens(config, config_of_tokens(manifest.vocabulary, manifest.boundary, bos))
