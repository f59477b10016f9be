"""The pilot's papers: keys, the signed charter with state 0, and a passport for every peer.

They are the same as a person makes with `tapestry keys`, `charter` and `passport`, only made faster.
"""

import json

from peers.demo.ground import PilotMember
from peers.demo.processes import PeerPapers, Workbench
from peers.demo.settings import Settings
from peers.demo.terms import Terms
from peers.demo.workbench import MakeState0, MakeTokenizer, State0Facts, TokenizerFacts
from peers.founding.usual_recipe import usual_decay, usual_recipe
from swarm.charter import files, manifest
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.needs import stated
from swarm.charter.signing import SignedCharter, sign_charter, verify_charter
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity

VALID_DAYS = 7
OUTER_LR, OUTER_MOMENTUM = 1.0, 0.0
"""Plain averaging is best for such short runs. 25 rounds of 10 inner steps gave 3.37 bits per byte, averaged over six
languages. Momentum 0.5 gave 3.62, and 3.63 with learning rate 0.7."""


class Consortium:
    """The members that found a run together. Each member has one peer."""

    def __init__(self, settings: Settings, terms: Terms, members: tuple[PilotMember, ...]) -> None:
        self._settings = settings
        self._terms = terms
        self._members = members
        self._regions = {member.region.name: member.region for member in members}
        self._member_keys = {member.name: Identity.generate() for member in members}
        self.bootstrap = Identity.generate()
        self._genesis = {member.name: Identity.generate() for member in members}
        self.charter_path = settings.documents / "charter.toml"
        self.state0_path = settings.documents / "charter.state0.safetensors"
        self.bootstrap_key = settings.documents / "bootstrap.key"
        self.tokens = TokenizerFacts(
            digest="", config={"vocab_size": 256}, bytes_per_token=dict.fromkeys(self._regions, 1.0)
        )
        """Facts of byte tokens, until `found` trains a tokenizer."""

    def found(self, bench: Workbench) -> None:
        """Writes keys, the tokenizer, the charter with every member's signature, and state 0."""
        self._settings.documents.mkdir(parents=True)
        terms, rounds, inner_steps = self._terms, self._settings.rounds, self._settings.inner_steps
        outer = manifest.Nesterov(lr=OUTER_LR, momentum=OUTER_MOMENTUM)
        reduce = manifest.Reduce(
            min_contributors=terms.min_contributors,
            single_update_may_cross=terms.min_contributors < manifest.CROSSING_MEMBERS,
        )
        if terms.vocabulary:
            self.tokens = self._learnt_tokens(bench)
        config_json = json.dumps({**terms.model, **self.tokens.config})
        bench.give(
            MakeState0(
                config_json=config_json,
                seed=self._settings.seed,
                outer=outer,
                reduce=reduce,
                path=str(self.state0_path),
            )
        )
        state0 = bench.wait_for(State0Facts)
        now_s = int(unix_s())
        keys = tuple(key.peer_id for key in self._member_keys.values())
        charter = manifest.Charter(
            run=manifest.RunTable(name="three-region pilot", created=now_s, expires=now_s + VALID_DAYS * 86_400),
            model=manifest.Model(
                config_json=config_json,
                parameters=state0.parameters,
                schema_digest=state0.schema_digest,
                state_digest=state0.state_digest,
                tokenizer_digest=self.tokens.digest,
            ),
            training=manifest.Training(
                inner_steps=inner_steps,
                batch_size=terms.batch_size,
                sequence_length=terms.sequence_length,
                inner_lr=terms.inner_lr,
                recipe=usual_recipe("diloco", "adamw", inner_steps, rounds) if terms.has_recipe else manifest.Recipe(),
            ),
            lr_decay=usual_decay(rounds if terms.has_recipe else None),
            outer=outer,
            reduce=reduce,
            aggregation=terms.aggregation,
            weights=manifest.Weights(cap_percent=50),
            regions=tuple(
                manifest.Region(name=region.name, jurisdictions=tuple(sorted(set(region.jurisdictions.values()))))
                for region in self._regions.values()
            ),
            members=tuple(
                manifest.Member(name=f"member-{name}", key=key.peer_id) for name, key in self._member_keys.items()
            ),
            founders=manifest.Founders(keys=keys, threshold=-(-2 * len(keys) // 3)),
            genesis=manifest.Genesis(
                peers=tuple(key.peer_id for key in self._genesis.values()), witnesses=(self.bootstrap.peer_id,)
            ),
        )
        signed = SignedCharter(charter=stated(charter))
        for key in self._member_keys.values():
            signed = sign_charter(signed, key)
        self.charter = verify_charter(signed)
        files.write(self.charter_path, signed)
        self.bootstrap.save(self.bootstrap_key)

    def _learnt_tokens(self, bench: Workbench) -> TokenizerFacts:
        """Trains the tokenizer on what all peers train on."""
        folders = {
            region: tuple(str(member.data) for member in self._members if member.region.name == region)
            for region in self._regions
        }
        bench.give(
            MakeTokenizer(regions=folders, vocabulary=self._terms.vocabulary, folder=str(self._settings.tokenizer))
        )
        return bench.wait_for(TokenizerFacts)

    def papers(self, member: PilotMember, *, fresh: bool = False) -> PeerPapers:
        """Papers for a member's genesis peer, or for a fresh peer that the charter does not name."""
        identity = Identity.generate() if fresh else self._genesis[member.name]
        name = f"{member.name}{'-fresh' if fresh else ''}"
        now_s = unix_s()
        passport = passports.issue(
            self._member_keys[member.name],
            self.charter,
            identity.peer_id,
            member.home,
            now_s + VALID_DAYS * 86_400,
            now_s,
        )
        key_path = self._settings.documents / f"{name}.key"
        passport_path = self._settings.documents / f"{name}.passport.json"
        identity.save(key_path)
        write_document(passport_path, passports.encode(passport), PassportError)
        return PeerPapers(identity.peer_id, member.name, member.region.name, key_path, passport_path, member.data)
