"""Validates the contents of a charter (`check_charter`), and defines the limit of every number and string in it.

A charter may come from a stranger, so every size has a limit, and every text must be printable before a terminal shows
it. Signatures and expiry are checked in `signing.py`. The rules are:

 1. Every number is finite and in range, and every text is short enough and free of control characters.
 2. Names, keys, peers and jurisdictions are unique, and no member is called "open".
 3. Keys and peers are canonical Ed25519 peer ids, and no member's key also runs a peer.
 4. The members' weight caps, which limit each one's share of a mean, add up to at least 100 %. All volunteers together
    count as one member.
 5. The founders' threshold is between 1 and their number. There is at least one region, and one genesis peer to vote on
    the first round.
 6. A chunk is a whole number of blocks, the deadlines' floor is not above their ceiling, and the run ends after it
    begins.
 7. Secure aggregation needs three members, uniform weights and a majority quorum, and each sum must fit in 16 bits.
    Its groups have 3 to 16 peers, and require verified means.
 8. The quorum `available`, under which both sides of a partition continue, is only for open runs. It has no witnesses
    (machines that only vote), because no peer would wait for their votes.
 9. With several regions, a sum needs three members, unless it is masked across regions or single updates may cross.
10. The accepted licences are distinct names.
11. If older releases cannot read the charter, `needs` names the first release that can.
12. In mode `gradient`, settings for the inner optimizer and its decay require that trainers declare the optimizer.
    They can do so only in that mode, without secure aggregation, and not in a public run.
13. Corpora have distinct names and digests, have licences, and use the run's tokenizer. Either all or none have a
    share (mixing weight). At most one is replay, with a share below 100 %, or up to 50 % under secure sums.
14. Each fragment (the part of the model that one round averages) has at least sixteen chunks and one inner step.
    Fragments require the mode `diloco`, and so do trainers that keep stepping during a round (`waits = false`).
15. A round is due after either `round_seconds` or `target_tokens`, never both. The quorum `committee` allows at most
    one member, and no witnesses.
16. Tolerating faulty members requires the quorum `majority` and verified means.
17. A public run, in which volunteers only train, has a member that can admit voters, and no volunteer votes on round 1.
18. A plug-in's sizes and limits fit the run's sums and guards (`plugin_rules.py`).
"""

import re
from collections.abc import Sequence

import msgspec

from swarm.charter import manifest
from swarm.charter.about import check_about
from swarm.charter.checks import (
    HEX_DIGEST,
    MAX_NAME_CHARACTERS,
    check_count,
    check_digest,
    check_fraction,
    check_name,
    check_number,
    check_peer_id,
    check_positive,
    check_text,
    check_unique,
    fold_name,
)
from swarm.charter.cosigning import is_canonical_hex
from swarm.charter.data_rules import check_corpora, check_licences
from swarm.charter.model import Model, check_vector
from swarm.charter.needs import EARLIER_MAX_PARAMETERS, check_needs
from swarm.charter.plugin_rules import check_pinned_codec, check_pinned_outer
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

UNNAMED_JURISDICTION = "ZZ"
"""A code that ISO 3166 reserves for private use. A run that lists it admits machines whose country is unknown."""
OPEN_MEMBER = "open"
"""The single member to which all volunteers belong."""

# The run and its model.
MAX_CONFIG_BYTES = 262_144
MAX_ORIGIN_CHARACTERS = 256
MAX_UNIX_S = 253_402_300_799
"""The last second of the year 9999."""
MAX_PARAMETERS = 2_000_000_000_000
MAX_CHUNKS = 2**18
"""With this many chunks, the Merkle leaves of a state with three vectors still fit in one frame."""

# Training.
MAX_INNER_STEPS = 1_000_000
MIN_ROUND_S = 0.1
MAX_ROUND_S = 86_400.0
MAX_TARGET_TOKENS = 2**40
MAX_BATCH_SEQUENCES = 65_536
MAX_SEQUENCE_TOKENS = 1_048_576
MAX_RATE = 10.0
"""The limit on learning rates and weight decays."""
MAX_FULL_LR_PEERS = 1000
MAX_GRAD_NORM = 1e6
MAX_DECAY_ROUND = 2**40
MAX_RUN_TOKENS = 10**15
_MAX_BFLOAT16_MOMENTUM = 0.99
"""Above this, rounding to bfloat16 would undo the momentum's decay."""

# The all-reduce.
MAX_BLOCK_ELEMENTS = 65_536
MIN_CHUNKS_PER_FRAGMENT = 16
"""A fragment needs several chunks, so that they can be distributed among its owners."""
MAX_CHUNK_ELEMENTS = 16_777_216
"""This is 64 MiB of float32, which a peer must be able to buffer for one chunk."""
MAX_RMS = 2.0**60
"""This is far below the limit for values on the wire."""
MAX_CONTRIBUTORS = 10_000

# Secure aggregation.
SECURE_MEMBERS = 3
"""The minimum number of members in a secure sum. In a sum of two, each member can compute the other's update."""
MAX_SECURE_BITS = 14
"""With this many bits, the sum of three members with a weight of 1 still fits in 16 bits."""
MAX_GROUP_SIZE = 16
"""The most peers in a masking group. Each of them then has 15 levels, so that their sum fits in one byte."""
MAX_KAPPA = 1_000.0
"""The limit on `aggregation.kappa`, which scales the range that a secure sum's values are clipped to."""
MIN_SECURE_RMS = 1e-30
_MAX_RANGES = 2**24
"""The number of quantisation ranges in one round. They then fill half of the frame that carries its record."""

# Deadlines, quality votes and privacy.
MAX_DEADLINE_S = 86_400.0
MAX_MAD_FACTOR = 1_000.0
"""The limit on `deadlines.mad_factor`, a multiple of the median absolute deviation of a phase's duration."""
MIN_LINK_BPS = 1_000
MAX_LINK_BPS = 2**40
MAX_TOLERANCE_PERCENT = 10_000.0
MAX_DELTA = 1e-3
"""A privacy guarantee with a larger delta would be almost meaningless."""
MAX_EPSILON = 100.0
MAX_NOISE = 1000.0

# Regions and participants.
MAX_REGIONS = 256
MAX_JURISDICTIONS = 676
"""The number of possible two-letter codes, 26 x 26."""
MAX_MEMBERS = 10_000
MAX_FOUNDERS = 256
MAX_GENESIS_PEERS = 4_096
MAX_FAULTS = (MAX_GENESIS_PEERS - 1) // 3

_MAX_PREDECESSOR_ROUND = 2**40
_JURISDICTION = re.compile(r"[A-Z]{2}")


def check_charter(charter: manifest.Charter) -> None:
    """Check that a charter's values are valid and consistent, without looking at its signatures.

    Raises:
        CharterError: A rule is broken. The message describes the first one in a sentence.
    """
    # The model comes before `needs`, because no newer release would help a model that is too large.
    _check_run(charter.run)
    _check_model(charter.model)
    check_needs(charter)

    # The chunk size comes before the training table, whose fragments are counted in chunks.
    _check_reduce(charter.reduce)
    _check_deadlines(charter.deadlines)
    _check_weights_and_quality(charter)
    _check_training(charter)
    _check_outer_optimizer(charter)

    _check_members(charter)
    _check_founders(charter.founders)
    _check_genesis(charter)

    _check_round_timing(charter)
    _check_quorum(charter)
    _check_public_run(charter)
    _check_privacy(charter.privacy)
    _check_aggregation(charter)
    check_pinned_codec(charter)
    _check_frame_limits(charter)
    check_licences("data.licences", charter.data.licences)
    check_corpora(charter)
    _check_regions(charter)
    _check_borders(charter)


def is_jurisdiction(text: str) -> bool:
    """Return whether the text has the form of an ISO 3166 alpha-2 code."""
    return _JURISDICTION.fullmatch(text) is not None


def _check_run(run: manifest.RunTable) -> None:
    check_about(run)
    check_number("run.created", run.created, 0, MAX_UNIX_S)
    check_number("run.expires", run.expires, 0, MAX_UNIX_S)
    if run.expires <= run.created:
        raise CharterError("run.expires is not after run.created")
    check_number("run.final_rounds", run.final_rounds, 0, MAX_DECAY_ROUND)
    check_number("run.scoring_seconds", run.scoring_seconds, 0, int(MAX_ROUND_S))

    predecessor = run.predecessor
    if predecessor != manifest.Predecessor():
        check_digest("run.predecessor.run_id", predecessor.run_id)
        check_number("run.predecessor.round", predecessor.round, 0, _MAX_PREDECESSOR_ROUND)
        if predecessor.round or predecessor.record:
            check_digest("run.predecessor.record", predecessor.record)


def _check_model(model: Model) -> None:
    check_number("model.parameters", model.parameters, 1, MAX_PARAMETERS)
    check_digest("model.schema_digest", model.schema_digest)
    check_digest("model.state_digest", model.state_digest)
    for key in ("checkpoint_digest", "tokenizer_digest", "files_digest"):
        digest = getattr(model, key)
        if digest and HEX_DIGEST.fullmatch(digest) is None:
            raise CharterError(f"model.{key} must be empty or 64 lowercase hexadecimal digits")
    check_text("model.origin", model.origin, MAX_ORIGIN_CHARACTERS)
    check_text("model.licence", model.licence, MAX_ORIGIN_CHARACTERS)

    if model.config_json:
        if len(model.config_json.encode()) > MAX_CONFIG_BYTES:
            raise CharterError(f"model.config_json is longer than {MAX_CONFIG_BYTES} bytes")
        try:
            msgspec.json.decode(model.config_json, type=dict[str, msgspec.Raw])
        except msgspec.DecodeError, RecursionError:
            raise CharterError("model.config_json is not a JSON object") from None
    check_vector(model)


def _check_reduce(reduce: manifest.Reduce) -> None:
    from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS  # imports numpy

    check_number("reduce.block_elements", reduce.block_elements, 1, MAX_BLOCK_ELEMENTS)
    check_number("reduce.chunk_elements", reduce.chunk_elements, 1, MAX_CHUNK_ELEMENTS)
    if reduce.chunk_elements % reduce.block_elements != 0:
        raise CharterError(
            f"reduce.chunk_elements ({reduce.chunk_elements}) is not a multiple of "
            f"reduce.block_elements ({reduce.block_elements})"
        )
    block_sizes = () if reduce.codec == "plugin" else BUILT_IN_CODECS[reduce.codec].block_sizes
    if block_sizes and reduce.block_elements not in block_sizes:
        choices = f"{', '.join(map(str, block_sizes[:-1]))} or {block_sizes[-1]}"
        raise CharterError(f"reduce.block_elements ({reduce.block_elements}) of {reduce.codec} must be {choices}")
    result_block_elements = BLOCK_ELEMENTS.get(reduce.result_codec, 1)
    if reduce.chunk_elements % result_block_elements != 0:
        raise CharterError(f"reduce.chunk_elements ({reduce.chunk_elements}) is no multiple of result_codec's blocks")

    check_positive("reduce.max_rms", reduce.max_rms, MAX_RMS)
    check_number("reduce.min_contributors", reduce.min_contributors, 1, MAX_CONTRIBUTORS)


def _check_deadlines(deadlines: manifest.Deadlines) -> None:
    check_positive("deadlines.floor_s", deadlines.floor_s, MAX_DEADLINE_S)
    check_positive("deadlines.ceiling_s", deadlines.ceiling_s, MAX_DEADLINE_S)
    if deadlines.floor_s > deadlines.ceiling_s:
        raise CharterError("deadlines.floor_s is above deadlines.ceiling_s")
    check_number("deadlines.mad_factor", deadlines.mad_factor, 0.0, MAX_MAD_FACTOR)
    if deadlines.slowest_bps:
        check_number("deadlines.slowest_bps", deadlines.slowest_bps, MIN_LINK_BPS, MAX_LINK_BPS)
    check_number("deadlines.fastest_bps", deadlines.fastest_bps, MIN_LINK_BPS, MAX_LINK_BPS)


def _check_weights_and_quality(charter: manifest.Charter) -> None:
    check_number("weights.cap_percent", charter.weights.cap_percent, 1, 100)
    check_number("weights.round_tokens", charter.weights.round_tokens, 0, MAX_RUN_TOKENS)
    if charter.weights.round_tokens and not charter.weights.bounded_claims:
        raise CharterError("weights.round_tokens needs weights.bounded_claims = true")
    if isinstance(charter.quality, manifest.QualityVotes):
        check_number("quality.tolerance_percent", charter.quality.tolerance_percent, 0.0, MAX_TOLERANCE_PERCENT)

    check_count("members", len(charter.members), 0, MAX_MEMBERS)
    members = _count_members(charter)
    if members * charter.weights.cap < 1:
        raise CharterError(
            f"{members} members x cap of {charter.weights.cap_percent} % is below 100 %: "
            "raise weights.cap_percent or add members"
        )


def _count_members(charter: manifest.Charter) -> int:
    """Return the number of members, where all volunteers together count as one."""
    return len(charter.members) + (1 if charter.admits_volunteers else 0)


def _check_training(charter: manifest.Charter) -> None:
    training = charter.training
    check_number("training.inner_steps", training.inner_steps, 1, MAX_INNER_STEPS)
    check_number("training.target_tokens", training.target_tokens, 0, MAX_TARGET_TOKENS)
    check_number("training.batch_size", training.batch_size, 1, MAX_BATCH_SEQUENCES)
    check_number("training.sequence_length", training.sequence_length, 1, MAX_SEQUENCE_TOKENS)
    check_positive("training.inner_lr", training.inner_lr, MAX_RATE)
    check_number("training.inner_weight_decay", training.inner_weight_decay, 0.0, MAX_RATE)
    _check_inner_optimizer(charter)
    _check_fragments(charter)


def _check_inner_optimizer(charter: manifest.Charter) -> None:
    settings = charter.training.recipe
    check_fraction("training.recipe.beta1", settings.beta1)
    check_fraction("training.recipe.beta2", settings.beta2)
    check_fraction("training.recipe.muon_momentum", settings.muon_momentum)
    check_number("training.recipe.max_grad_norm", settings.max_grad_norm, 0.0, MAX_GRAD_NORM)
    check_number("training.recipe.warmup_steps", settings.warmup_steps, 0, MAX_INNER_STEPS)

    decay = charter.lr_decay
    check_number("lr_decay.from_round", decay.from_round, 0, MAX_DECAY_ROUND)
    check_number("lr_decay.rounds", decay.rounds, 1, MAX_DECAY_ROUND)
    check_number("lr_decay.tokens", decay.tokens, 0, MAX_RUN_TOKENS)

    is_customised = settings != manifest.Recipe() or decay != manifest.RateDecay()
    if charter.training.mode == "gradient" and is_customised and not charter.has_declared_optimizer:
        raise CharterError(
            'training.mode "gradient" has no inner optimizer beside this outer one: leave out training.recipe and '
            "lr_decay, or found the run with `tapestry found --mode gradient`"
        )


def _check_fragments(charter: manifest.Charter) -> None:
    training = charter.training
    check_number("training.fragments", training.fragments, 1, training.inner_steps)
    if training.fragments > 1 and training.mode == "gradient":
        raise CharterError("training.fragments is for mode diloco: leave it out")
    if not training.waits and training.mode == "gradient":
        raise CharterError("training.waits = false is for mode diloco: leave it out")

    chunks = _divide_up(charter.model.parameters, charter.reduce.chunk_elements)
    needed_chunks = MIN_CHUNKS_PER_FRAGMENT * training.fragments
    if training.fragments > 1 and chunks < needed_chunks:
        raise CharterError(
            f"training.fragments = {training.fragments} needs {needed_chunks} chunks, and the "
            f"model has {chunks} of {charter.reduce.chunk_elements:,} parameters: take fewer fragments"
        )


def _check_outer_optimizer(charter: manifest.Charter) -> None:
    outer = charter.outer
    if isinstance(outer, manifest.DeclaredOuter):
        _check_declared_optimizer(charter)
        return

    check_positive("outer.lr", outer.lr, MAX_RATE)
    if isinstance(outer, manifest.PinnedOuter):
        check_pinned_outer(outer)
        return
    if isinstance(outer, manifest.AdamW):
        check_fraction("outer.beta1", outer.beta1)
        check_fraction("outer.beta2", outer.beta2)
        check_positive("outer.eps", outer.eps, 1.0)
        check_number("outer.weight_decay", outer.weight_decay, 0.0, MAX_RATE)
        return

    check_fraction("outer.momentum", outer.momentum)
    check_number("outer.full_lr_peers", outer.full_lr_peers, 0, MAX_FULL_LR_PEERS)
    if outer.state_dtype == "bfloat16" and outer.momentum > _MAX_BFLOAT16_MOMENTUM:
        raise CharterError('outer.momentum above 0.99 needs outer.state_dtype = "float32": change either')
    can_adapt = charter.training.mode == "diloco" and outer.lr >= 1 and outer.momentum > 0
    if outer.schedule != "constant" and not can_adapt:
        raise CharterError(
            f'outer.schedule = "{outer.schedule}" needs mode diloco, an outer.lr of 1 or more and an outer.momentum '
            "above 0: change those, or leave it out"
        )
    if charter.has_momentum_on_request and outer.lr != 1:
        raise CharterError('outer.schedule = "on_request" begins with the plain mean, so outer.lr must be 1')


def _check_declared_optimizer(charter: manifest.Charter) -> None:
    training = charter.training
    if training.mode != "gradient" or training.recipe.optimizer != "adamw":
        raise CharterError('outer.kind "declared" needs training.mode "gradient" and training.recipe.optimizer "adamw"')
    if isinstance(charter.aggregation, manifest.SecureSum):
        raise CharterError('outer.kind "declared" is for open data: take aggregation.kind "mean"')
    if charter.is_public:
        raise CharterError('outer.kind "declared" would let strangers choose the optimizer of a public run')


def _check_members(charter: manifest.Charter) -> None:
    for member in charter.members:
        check_name("members.name", member.name)
        if fold_name(member.name) == OPEN_MEMBER:
            raise CharterError(f'no member may be called "{OPEN_MEMBER}": volunteers of an open run go by it')
        check_peer_id("members.key", member.key)
        if member.recovery_key:
            check_peer_id("members.recovery_key", member.recovery_key)
        if member.recovery_signature and not (member.recovery_key and is_canonical_hex(member.recovery_signature)):
            raise CharterError("members.recovery_signature must be 128 hexadecimal digits, and needs a recovery_key")
    check_unique("member name", (fold_name(member.name) for member in charter.members))
    recovery_keys = [member.recovery_key for member in charter.members if member.recovery_key]
    check_unique("member key", (*(member.key for member in charter.members), *recovery_keys))
    check_number("governance.amend_threshold", charter.governance.amend_threshold, 0, len(charter.members))


def _check_founders(founders: manifest.Founders) -> None:
    check_count("founders.keys", len(founders.keys), 1, MAX_FOUNDERS)
    for key in founders.keys:
        check_peer_id("founders.keys", key)
    check_unique("founder key", founders.keys)
    if founders.opening_key:
        check_peer_id("founders.opening_key", founders.opening_key)
        check_unique("founder key", (*founders.keys, founders.opening_key))
    check_number("founders.threshold", founders.threshold, 1, len(founders.keys))


def _check_genesis(charter: manifest.Charter) -> None:
    genesis = charter.genesis
    check_count("genesis.peers", len(genesis.peers), 1, MAX_GENESIS_PEERS)
    check_count("genesis.witnesses", len(genesis.witnesses), 0, MAX_GENESIS_PEERS)
    voters = (*genesis.peers, *genesis.witnesses)
    for peer in voters:
        check_peer_id("genesis", peer)
    check_unique("genesis peer or witness", voters)
    check_voter_members("genesis", genesis.peers, genesis.members, charter)

    for member in charter.members:
        if member.key in voters:
            raise CharterError(
                f"the key of member {member.name} is also a genesis peer: a member's key signs passports "
                "and runs no peer, so make a second key"
            )


def check_voter_member_names(what: str, peers: Sequence[PeerId], members: Sequence[str]) -> None:
    """Raise `CharterError` unless `members` is empty, or has one valid or empty name for each voting peer.

    Args:
        what: The table or document that the error message names.
    """
    if members and len(members) != len(peers):
        raise CharterError(f"{what} names {len(members)} members for {len(peers)} peers: one each, or none at all")
    for name in members:
        if name:
            check_name(f"{what}: a member's name", name)


def check_voter_members(what: str, peers: Sequence[PeerId], members: Sequence[str], charter: manifest.Charter) -> None:
    """Make the checks of `check_voter_member_names`, and also require each name to be one of the charter's members."""
    check_voter_member_names(what, peers, members)
    known_names = {member.name for member in charter.members}
    if charter.admits_volunteers:
        known_names.add(OPEN_MEMBER)
    for name in members:
        if name and name not in known_names:
            raise CharterError(f"{what} counts a peer as {name[:MAX_NAME_CHARACTERS]!r}'s, which is no member")


def _check_round_timing(charter: manifest.Charter) -> None:
    training = charter.training
    check_number("training.min_round_tokens", training.min_round_tokens, 0, MAX_RUN_TOKENS)
    if training.min_round_tokens and not (training.round_seconds and charter.run.rests_after_plan):
        raise CharterError("training.min_round_tokens needs training.round_seconds and run.rests_after_plan = true")
    check_number("training.min_round_steps", training.min_round_steps, 0, MAX_INNER_STEPS)
    if training.min_round_steps and not training.round_seconds:
        raise CharterError("training.min_round_steps needs training.round_seconds")
    if training.round_seconds:
        check_number("training.round_seconds", training.round_seconds, MIN_ROUND_S, MAX_ROUND_S)
        if training.target_tokens:
            raise CharterError("a round is due after training.round_seconds or training.target_tokens: set only one")


def _check_quorum(charter: manifest.Charter) -> None:
    quorum = charter.quorum
    if quorum.kind == "committee" and (len(charter.members) > 1 or charter.genesis.witnesses):
        raise CharterError('quorum.kind "committee" is for one member, without witnesses: take "majority"')
    if quorum.spread and quorum.kind != "committee":
        raise CharterError('quorum.spread needs quorum.kind = "committee"')
    if quorum.kind == "available" and charter.admission.kind != "open":
        raise CharterError('quorum.kind "available" is for runs with admission "open": members\' runs need a majority')
    if quorum.kind == "available" and charter.genesis.witnesses:
        raise CharterError('quorum.kind "available" has no witnesses: peers continue without waiting for other votes')

    check_number("quorum.faults", quorum.faults, 0, MAX_FAULTS)
    if quorum.faults and quorum.kind != "majority":
        raise CharterError('quorum.faults needs quorum.kind = "majority"')
    if quorum.faults and not charter.reduce.verified:
        raise CharterError("quorum.faults needs reduce.verified = true, or a faulty member could still forge means")


def _check_public_run(charter: manifest.Charter) -> None:
    if not charter.is_public:
        return
    if not charter.members:
        raise CharterError('admission.volunteers = "train" needs a member, because only members\' peers can vote')
    if OPEN_MEMBER in charter.genesis.members:
        raise CharterError('admission.volunteers is "train", so genesis cannot name a volunteer: name a member\'s peer')


def _check_privacy(privacy: manifest.Privacy) -> None:
    check_positive("privacy.delta", privacy.delta, MAX_DELTA)
    if privacy.epsilon or privacy.noise_multiplier:
        check_positive("privacy.epsilon", privacy.epsilon, MAX_EPSILON)
        check_positive("privacy.noise_multiplier", privacy.noise_multiplier, MAX_NOISE)


def _check_aggregation(charter: manifest.Charter) -> None:
    from swarm.vector.codec import BLOCK_ELEMENTS  # imports numpy

    aggregation = charter.aggregation
    is_guarded = isinstance(aggregation, manifest.Mean) and aggregation.guarded
    if charter.weights.audited and not (is_guarded and len(charter.regions) == 1):
        raise CharterError("weights.audited needs aggregation.guarded and one region")

    if isinstance(aggregation, manifest.SecureSum):
        _check_secure_sum(charter, aggregation)
    elif aggregation.checked:
        if not aggregation.guarded:
            raise CharterError("aggregation.checked needs aggregation.guarded")
        if charter.reduce.verified:
            raise CharterError("reduce.verified replaces aggregation.checked: set only one")
        # Larger blocks can quantise an honest mean so badly that it fails the check.
        max_block_elements = BLOCK_ELEMENTS.get(charter.reduce.codec)
        if max_block_elements is not None and charter.reduce.block_elements > max_block_elements:
            raise CharterError(f"aggregation.checked needs reduce.block_elements of {max_block_elements} at most")


def _check_secure_sum(charter: manifest.Charter, secure: manifest.SecureSum) -> None:
    check_number("aggregation.bits", secure.bits, 2, MAX_SECURE_BITS)
    check_number("aggregation.block_elements", secure.block_elements, 1, MAX_BLOCK_ELEMENTS)
    if secure.block_elements.bit_count() != 1:
        raise CharterError(f"aggregation.block_elements ({secure.block_elements}) is not a power of two")
    if charter.reduce.chunk_elements % secure.block_elements != 0:
        raise CharterError("reduce.chunk_elements is not a multiple of aggregation.block_elements")

    check_positive("aggregation.initial_rms", secure.initial_rms, MAX_RMS)
    check_positive("aggregation.floor_rms", secure.floor_rms, MAX_RMS)
    if not MIN_SECURE_RMS <= secure.floor_rms <= secure.initial_rms:
        raise CharterError(f"aggregation.floor_rms is below {MIN_SECURE_RMS:g} or above aggregation.initial_rms")
    check_number("aggregation.kappa", secure.kappa, 1.0, MAX_KAPPA)
    check_number("aggregation.floor_steps", secure.floor_steps, 0, MAX_INNER_STEPS)
    if secure.group_size:
        check_number("aggregation.group_size", secure.group_size, SECURE_MEMBERS, MAX_GROUP_SIZE)
        if not charter.reduce.verified:
            raise CharterError("aggregation.group_size needs reduce.verified = true: set both, or neither")
        if len(charter.members) < SECURE_MEMBERS:
            raise CharterError(f"aggregation.group_size needs {SECURE_MEMBERS} members, not counting volunteers")
    check_number("aggregation.peers_per_member", secure.peers_per_member, 0, MAX_GROUP_SIZE)
    if secure.peers_per_member and not secure.group_size:
        raise CharterError("aggregation.peers_per_member needs aggregation.group_size: set both")

    members = _count_members(charter)
    if members < SECURE_MEMBERS:
        raise CharterError(f"a secure sum of {members} members hides nothing: it takes {SECURE_MEMBERS}")
    if charter.quorum.kind == "available":
        raise CharterError('a secure sum needs quorum.kind "majority": on two chains one update would be in two sums')
    if charter.weights.policy != "uniform":
        raise CharterError('a secure sum needs weights.policy "uniform": token counts do not fit into 16 bits')
    if charter.reduce.levels == 1 and len(charter.regions) > 1 and not secure.across_regions:
        raise CharterError("one level over several regions masks across them: set aggregation.across_regions")


def _check_frame_limits(charter: manifest.Charter) -> None:
    """Check that a very large model's Merkle leaves and quantisation ranges each fit in one frame."""
    parameters = charter.model.parameters
    if parameters <= EARLIER_MAX_PARAMETERS:
        return  # Earlier releases accepted models of this size with any chunks, so their charters must stay valid.

    min_chunk_elements = _divide_up(parameters, MAX_CHUNKS)
    if charter.reduce.chunk_elements < min_chunk_elements:
        raise CharterError(
            f"the model has too many chunks: reduce.chunk_elements must be {min_chunk_elements:,} or more"
        )

    if isinstance(charter.aggregation, manifest.SecureSum):
        blocks = parameters // charter.aggregation.block_elements
        min_fragments = _divide_up(blocks, _MAX_RANGES)
        if charter.training.fragments < min_fragments:
            raise CharterError(
                f"a record cannot hold the ranges of such secure sums: raise training.fragments to {min_fragments}"
            )


def _check_regions(charter: manifest.Charter) -> None:
    check_count("regions", len(charter.regions), 1, MAX_REGIONS)
    for region in charter.regions:
        check_name("regions.name", region.name)
        check_count(f"jurisdictions of region {region.name}", len(region.jurisdictions), 1, MAX_JURISDICTIONS)
        for code in region.jurisdictions:
            if not is_jurisdiction(code):
                raise CharterError(
                    f"{code[:16]!r} in region {region.name} is not a two-letter ISO 3166 code such as DE"
                )
    check_unique("region name", (fold_name(region.name) for region in charter.regions))
    check_unique("jurisdiction", charter.jurisdictions)


def _check_borders(charter: manifest.Charter) -> None:
    """Check that no single update can be read in another region, unless the charter explicitly allows that."""
    reduce = charter.reduce
    is_masked_across = isinstance(charter.aggregation, manifest.SecureSum) and charter.aggregation.across_regions
    if len(charter.regions) == 1 or is_masked_across or reduce.single_update_may_cross:
        return

    if reduce.min_contributors < manifest.CROSSING_MEMBERS:
        raise CharterError(
            f"reduce.min_contributors is {reduce.min_contributors}, and over several regions a sum of fewer than "
            f"{manifest.CROSSING_MEMBERS} members tells single updates: set single_update_may_cross as well, or "
            f"min_contributors to {manifest.CROSSING_MEMBERS} or more, or aggregation.across_regions"
        )
    if reduce.levels == 1:
        raise CharterError(
            "reduce.levels is 1, and in one group over several regions single updates cross borders: set levels to 2, "
            "or single_update_may_cross"
        )


def _divide_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor
