"""Describes a data set as an *artefact*, whose fields are disclosed to readers in three visibility tiers.

A peer saves an artefact for each data set that it trains on (see `sessions.py`). Each tier adds these fields:

    public       id, type, label (`visibility`), permitted uses, and whether its quality was assessed
    consortium   owner, licences (`rights`), residency, protections (`privacy`), language, ancestors (`lineage`),
                 and the share of the run's replay corpus
    private      name (`source`), size (`provenance`), the digest of its content (`version`), and the salt

The id is a salted commitment to the name and the digest. It can therefore refer to an artefact, also as an ancestor of
others, without revealing what the data is. The owner can prove that later by revealing the salt.
"""

import hashlib
from typing import Literal

import msgspec

from swarm.sovereignty.entry import SALT_BYTES, Tier
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import Dataset
from swarm.sovereignty.uses import Privacy, Use
from swarm.versioning import serialization

NOT_ASSESSED = "not assessed"


class DataUsed(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A data set that a peer trains on, as the command that started the peer found it. It is never sent to peers."""

    name: str
    label: Label
    residency: str
    licence: str
    uses: tuple[Use, ...]
    privacy: Privacy
    language: str = ""
    digest: str = ""
    """The BLAKE3 of its files' names and contents, in hex. It is empty if a script or a cluster's job reads them."""
    files: int = 0
    bytes: int = 0
    replay_share: float = 0.0
    """Its share of the sequences if this is the run's replay corpus beside the peer's own data, and otherwise 0."""

    @property
    def votes(self) -> bool:
        """Whether peers may score a round's proposed model on this data and vote on it. Training data never counts.

        This exists so that `lattice.restrictions_of` can treat this class like a policy's `Dataset`.
        """
        return False

    @classmethod
    def of(cls, dataset: Dataset, *, digest: str = "", files: int = 0, bytes: int = 0) -> DataUsed:
        """Describe one of a policy's data sets. Without a digest, it is identified only by its name."""
        return cls(
            name=dataset.name,
            label=dataset.label,
            residency=dataset.residency,
            licence=dataset.licence,
            uses=dataset.uses,
            privacy=dataset.privacy,
            language=dataset.language,
            digest=digest,
            files=files,
            bytes=bytes,
        )


class Artefact(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of one data set, with the fields of the public, consortium and private tiers in that order."""

    artifact_id: str
    artifact_type: Literal["dataset"]
    visibility: Label
    use_constraints: tuple[str, ...]
    quality: str = NOT_ASSESSED

    owner: str
    """The member that owns the data."""
    rights: tuple[str, ...]
    """The licences, all of which apply."""
    residency: tuple[str, ...] | None
    """The jurisdictions in which it may be used, or None for everywhere."""
    privacy: tuple[str, ...] = ()
    """The protections that anything derived from it needs before it leaves."""
    language: str = ""
    lineage: tuple[str, ...] = ()
    """The ids of the artefacts that it was made from."""
    replay_share: float = 0.0
    """Its share of the sequences if this is the run's replay corpus, which is not the member's to withdraw."""

    source: str
    """The owner's name for the data set."""
    provenance: str
    version: str
    """The digest of its content in hex, or empty if that is unknown."""
    salt: bytes


_CONSORTIUM_FIELDS = ("owner", "rights", "residency", "privacy", "language", "lineage", "replay_share")
_PRIVATE_FIELDS = ("source", "provenance", "version", "salt")
_HIDDEN_FIELDS = {
    Tier.PUBLIC: (*_CONSORTIUM_FIELDS, *_PRIVATE_FIELDS),
    Tier.CONSORTIUM: _PRIVATE_FIELDS,
    Tier.PRIVATE: (),
}


def compute_id(salt: bytes, source: str, version: str) -> str:
    """Return an artefact's id, which is a salted commitment to its name and the digest of its content."""
    return hashlib.sha256(salt + msgspec.json.encode([source, version])).hexdigest()


def make_artefact(data: DataUsed, restrictions: Restrictions, *, owner: str, salt: bytes) -> Artefact:
    """Return the artefact that describes a data set.

    Args:
        salt: 32 bytes from the system's random generator, drawn once for each version of the content.
    """
    assert len(salt) == SALT_BYTES, len(salt)
    residency = None
    if restrictions.residency is not None:
        residency = tuple(sorted(restrictions.residency))

    if data.replay_share:
        provenance = f"the run's replay corpus, in {100 * data.replay_share:.3g}% of the sequences"
    elif data.digest:
        provenance = f"{data.files} files, {data.bytes} bytes, on the owner's machine"
    else:
        provenance = "named by the owner's policy; this peer has not read it"

    return Artefact(
        artifact_id=compute_id(salt, data.name, data.digest),
        artifact_type="dataset",
        visibility=restrictions.label,
        use_constraints=tuple(sorted(restrictions.uses)),
        owner=owner,
        rights=tuple(sorted(restrictions.licences)),
        residency=residency,
        privacy=tuple(sorted(restrictions.privacy)),
        language=data.language,
        replay_share=data.replay_share,
        source=data.name,
        provenance=provenance,
        version=data.digest,
        salt=salt,
    )


def has_valid_id(artefact: Artefact) -> bool:
    """Return whether the artefact's id is the commitment to its name and digest."""
    return artefact.artifact_id == compute_id(artefact.salt, artefact.source, artefact.version)


def visible_fields(artefact: Artefact, tier: Tier) -> dict[str, object]:
    """Return the fields that a tier may see, in the order of their declaration."""
    hidden = _HIDDEN_FIELDS[tier]
    fields: dict[str, object] = serialization.to_builtins(artefact)
    return {name: value for name, value in fields.items() if name not in hidden}
