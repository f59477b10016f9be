"""The record of a data set (an artefact), and the fields of it that each visibility tier may see. No I/O.

    public       id, type, label, permitted uses, and whether its quality was assessed
    consortium   owner, licences, residency, protections, language, and the artefacts that it was made from
    private      name, size, the digest of its content, and the salt

The id is a salted commitment to the name and the digest. So an artefact can be named, also as an ancestor of others,
without saying what it is. Its owner can reveal the salt later.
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
    """One data set that a peer trains on, as the command that started the peer found it. No peer is ever sent one."""

    name: str
    label: Label
    residency: str
    licence: str
    uses: tuple[Use, ...]
    privacy: Privacy
    language: str = ""
    digest: str = ""
    """Hex BLAKE3 over names and contents of its files; empty where a script or a cluster's job reads them."""
    files: int = 0
    bytes: int = 0

    @property
    def votes(self) -> bool:
        """False, since candidate bases are not scored on training data."""
        return False

    @classmethod
    def of(cls, dataset: Dataset, *, digest: str = "", files: int = 0, bytes: int = 0) -> "DataUsed":
        """A data set of a policy. Without a digest it is known by its name only."""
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
    """One record, with the fields of all tiers."""

    artifact_id: str
    artifact_type: Literal["dataset"]
    visibility: Label
    use_constraints: tuple[str, ...]
    quality: str = NOT_ASSESSED

    owner: str
    """The member that owns the data."""
    rights: tuple[str, ...]
    """Licences, all of which hold."""
    residency: tuple[str, ...] | None
    """Jurisdictions it may be used in; None for everywhere."""
    privacy: tuple[str, ...] = ()
    """Protections without which nothing derived from it leaves."""
    language: str = ""
    lineage: tuple[str, ...] = ()
    """Ids of the artefacts that it was made from."""

    source: str
    """The owner's name for it."""
    provenance: str
    version: str
    """Hex digest of its content; empty where that is not known."""
    salt: bytes


_CONSORTIUM = ("owner", "rights", "residency", "privacy", "language", "lineage")
_PRIVATE = ("source", "provenance", "version", "salt")


def compute_id(salt: bytes, source: str, version: str) -> str:
    """The commitment by which an artefact is known."""
    return hashlib.sha256(salt + msgspec.json.encode([source, version])).hexdigest()


def make_artefact(data: DataUsed, restrictions: Restrictions, *, owner: str, salt: bytes) -> Artefact:
    """The record of a data set, under a salt of 32 bytes from the system's generator, drawn once for each content."""
    assert len(salt) == SALT_BYTES, len(salt)
    residency = restrictions.residency
    measured = f"{data.files} files, {data.bytes} bytes, on the owner's machine"
    return Artefact(
        artifact_id=compute_id(salt, data.name, data.digest),
        artifact_type="dataset",
        visibility=restrictions.label,
        use_constraints=tuple(sorted(restrictions.uses)),
        owner=owner,
        rights=tuple(sorted(restrictions.licences)),
        residency=None if residency is None else tuple(sorted(residency)),
        privacy=tuple(sorted(restrictions.privacy)),
        language=data.language,
        source=data.name,
        provenance=measured if data.digest else "named by the owner's policy; this peer has not read it",
        version=data.digest,
        salt=salt,
    )


def has_valid_id(artefact: Artefact) -> bool:
    """Whether the id is the commitment to the artefact's name and digest."""
    return artefact.artifact_id == compute_id(artefact.salt, artefact.source, artefact.version)


def visible_fields(artefact: Artefact, tier: Tier) -> dict[str, object]:
    """The fields that a tier may see, in their order."""
    hidden = {Tier.PUBLIC: (*_CONSORTIUM, *_PRIVATE), Tier.CONSORTIUM: _PRIVATE, Tier.PRIVATE: ()}[tier]
    fields: dict[str, object] = serialization.to_builtins(artefact)
    return {name: value for name, value in fields.items() if name not in hidden}
