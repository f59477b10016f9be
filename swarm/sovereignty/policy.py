"""A peer's policy file: the data sets in its data folder, each with label, residency, licence and uses.

Unknown versions and keys, missing keys and wrong values are refused. Label, residency, licence, language and uses have
no defaults. `privacy` defaults to "licence", the protections that every peer has anyway, `votes` to false and `field`
to "text". `encoding` defaults to UTF-8, or to the encoding that a byte-order mark names. `quoting` defaults to "auto".

The policy describes data. `gate.py` decides what may leave, and `labelling.py` finds the files of each data set.
"""

import hashlib
import math
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import Literal, get_args

import msgspec
import rfc8785

from swarm.charter.rules import is_jurisdiction
from swarm.errors import PolicyError, UnlabelledDataError, UsageError
from swarm.sandbox.levels import LEVELS, NONE
from swarm.sovereignty.labels import Label
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.text.decoding import NotTextError, decode_document, is_encoding
from swarm.text.toml_errors import describe_error
from swarm.versioning import serialization

POLICY_NAME = "policy.toml"
POLICY_VERSION = 2
MAX_POLICY_BYTES = 1_048_576
MAX_DATASETS = 128
MAX_TEXT_CHARACTERS = 200
MAX_SERVICES = 16
MAX_DP_BATCH = 65_536
_ADDRESS = re.compile(r"https?://[A-Za-z0-9.:\[\]-]+")
_INVISIBLE = frozenset(("Cc", "Cs", "Zl", "Zp"))
"""Unicode categories of controls, halves of characters and separators of lines."""
_TURNS_TEXT = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
_ODD_SPACE = re.compile(
    r"""(?s)("{3}(?:\\.|[^\\])*?"{3,5}|'{3}.*?'{3,5}|"(?:\\.|[^"\\\n])*"|'[^'\n]*'|#[^\n]*)"""
    r"|[\u00a0\u2000-\u200b\u202f\u205f\u3000\ufeff]"
)
"""A string or a comment, which stays as it is; or else a space that web pages and word processors put into text."""

Quoting = Literal["auto", "csv", "none"]
Unit = Literal["sequence", "document", "conversation"]


class Dataset(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    files: tuple[str, ...]
    """Globs relative to the data folder."""
    label: Label
    """How far anything derived from the data may travel."""
    residency: str
    """ISO 3166 alpha-2 code of the jurisdiction whose law applies to the data."""
    licence: str
    """If the charter lists `data.licences`, training the Shared Base requires one of them."""
    language: str
    """The language of the text, such as "de". Builds score held-out text separately for each language."""
    uses: tuple[Use, ...]
    """Permitted uses; every other use is refused."""
    privacy: Privacy = Privacy.LICENCE
    """The protection that is required before anything derived from the data may leave."""
    votes: bool = False
    """Whether the peer may send accept or reject votes on candidate bases that it scored on this private data."""
    field: str = "text"
    """The field or column that holds the text, in formats with rows such as JSON lines or CSV."""
    encoding: str = ""
    """The text encoding, such as "cp1252". If it is empty, text must be UTF-8 or have a byte-order mark."""
    quoting: Quoting = "auto"
    """Whether quotation marks in its tables enclose cells ("csv"), or are text ("none")."""
    drop_duplicates: bool = False
    """Whether a document or conversation that equals an earlier one is left out."""


class DpRules(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of DP-SGD for data sets with `privacy = "dp"`."""

    epsilon: float
    """The privacy budget over all rounds. Training stops before it would be exceeded."""
    noise_multiplier: float
    """Standard deviation of the noise on a sum of clipped gradients, in units of `max_grad_norm`."""
    max_grad_norm: float
    """L2 norm that the gradient of one unit is clipped to."""
    unit: Unit = "sequence"
    """What counts as one record. The privacy guarantee hides whether any single record was in the data."""
    batch_size: int = 0
    """The average number of records that a step samples. 0 uses the charter's `training.batch_size`."""


class Policy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    version: Literal[2]
    datasets: tuple[Dataset, ...]
    dp: DpRules | None = None
    isolation: str = NONE
    """The weakest level of the trainer's sandbox at which this peer may train."""
    figures_to: tuple[str, ...] = ()
    """Addresses of metrics services outside the run that this peer's own figures may go to."""
    origin: str = ""
    """Where the policy was read from, for messages; not part of the file."""

    @property
    def digest(self) -> str:
        """Hex SHA-256 of the policy in canonical JSON (RFC 8785). Decisions name their policy by it."""
        content = serialization.to_builtins(msgspec.structs.replace(self, origin=""))
        if not self.figures_to:
            del content["figures_to"]  # left out if empty, so that policies without this key keep their digest
        for dataset in content["datasets"]:
            if not dataset["votes"]:
                del dataset["votes"]  # likewise
        return hashlib.sha256(rfc8785.dumps(content)).hexdigest()


OPEN_ONLY = Policy(version=2, datasets=(), origin="the built-in open-only policy")
"""For peers in an open run whose owners label nothing: all their data counts as open, for the Shared Base only."""


class _PolicyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    version: Literal[2]
    dataset: tuple[Dataset, ...]
    isolation: str = NONE
    dp: DpRules | None = None
    figures_to: tuple[str, ...] = ()


_WORDS: dict[str, Sequence[str]] = {
    "label": tuple(Label),
    "uses": tuple(Use),
    "privacy": tuple(Privacy),
    "quoting": get_args(Quoting),
    "unit": get_args(Unit),
}
"""Permitted values of keys that take one of a few words."""


class _Versioned(msgspec.Struct, frozen=True):
    """The version alone: it is read first, so that the error for another version can help."""

    version: int


def find_policy(folder: Path, explicit: Path | None) -> Path:
    """The policy file of a data folder: the one that was named, else `policy.toml` inside the folder.

    Raises:
        UsageError: the named file does not exist.
        UnlabelledDataError: none was named and the folder has none.
    """
    if explicit is not None:
        if not explicit.exists():
            raise UsageError(f"policy file {explicit} does not exist")
        return explicit
    inside = folder / POLICY_NAME
    if not inside.is_file():
        raise UnlabelledDataError(f"{folder} has no {POLICY_NAME}: data without a label is refused")
    return inside


def read_policy(path: Path) -> Policy:
    """The policy in a file.

    Raises:
        UsageError: nothing lies at `path`.
        UnlabelledDataError: a data set without a label.
        PolicyError: not readable, not TOML, or a key that is missing, unknown or wrong (and which).
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_POLICY_BYTES + 1)
    except FileNotFoundError:
        raise UsageError(f"policy file {path} does not exist") from None
    except OSError as error:
        raise PolicyError(f"cannot read the policy file {path}: {error.strerror}", Reason.UNREADABLE) from None
    if len(data) > MAX_POLICY_BYTES:
        raise PolicyError(f"{path} is longer than {MAX_POLICY_BYTES} bytes", Reason.TOO_LONG)
    policy = _decode(data, path)
    _check(policy, path)
    return policy


def _decode(data: bytes, path: Path) -> Policy:
    try:
        text = _ODD_SPACE.sub(lambda found: found[1] or " ", decode_document(data))
    except NotTextError as error:
        raise PolicyError(f"{path}, {error}: save it as UTF-8", Reason.NOT_TOML) from None
    try:
        version = msgspec.toml.decode(text, type=_Versioned).version
        if version == 1:
            remedy = f"write version = {POLICY_VERSION}, and in every [[dataset]] uses = [...] out of {', '.join(Use)}"
            cause = f"{path}: policy version 1 does not say what data may be used for"
            raise PolicyError(f"{cause}: {remedy}", Reason.UNKNOWN_VERSION)
        if version != POLICY_VERSION:
            cause = f"{path}: version {version} is not one this program knows ({POLICY_VERSION})"
            raise PolicyError(f"{cause}, so nothing in it is used", Reason.UNKNOWN_VERSION)
        parsed = msgspec.toml.decode(text, type=_PolicyFile)
    except msgspec.ValidationError as error:
        cause = f"{path}, {describe_error(text, error)}"
        if "missing required field `label`" in cause:
            raise UnlabelledDataError(f"{cause}: data without a label is refused") from None
        at = re.search(r"Invalid enum value.*\b(label|uses|privacy|quoting|unit)(\[\d+\])?`$", cause)
        permitted = f": expected {' | '.join(_WORDS[at[1]])}" if at else ""
        raise PolicyError(cause + permitted, _code_of(cause)) from None
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        is_curly = re.search("[=,[] *[\u2018\u201a\u201c-\u201e\u00ab]", text)
        remedy = '; write straight quotation marks (") instead of curly ones' if is_curly else ""
        raise PolicyError(f"{path} is not TOML: {error}{remedy}", Reason.NOT_TOML) from None
    return Policy(
        version=parsed.version,
        datasets=parsed.dataset,
        dp=parsed.dp,
        isolation=parsed.isolation,
        figures_to=parsed.figures_to,
        origin=str(path),
    )


def _code_of(cause: str) -> Reason:
    """The reason code for an error message of the decoder."""
    if "missing required field" in cause:
        return Reason.MISSING_FIELD
    if "unknown field" in cause:
        return Reason.UNKNOWN_KEY
    return Reason.UNKNOWN_LABEL if cause.endswith("].label`") else Reason.BAD_VALUE


def _check(policy: Policy, path: Path) -> None:
    if policy.isolation not in LEVELS:
        raise PolicyError(f"{path}: isolation is {policy.isolation!r}, not one of {', '.join(LEVELS)}")
    if policy.dp is not None:
        for key in ("epsilon", "noise_multiplier", "max_grad_norm"):
            value = getattr(policy.dp, key)
            if not (math.isfinite(value) and value > 0):
                raise PolicyError(f"{path}: dp.{key} is {value}, expected a number above 0")
        if not 0 <= policy.dp.batch_size <= MAX_DP_BATCH:
            raise PolicyError(f"{path}: dp.batch_size is {policy.dp.batch_size}, expected 0 to {MAX_DP_BATCH:,}")
    if len(policy.figures_to) > MAX_SERVICES:
        raise PolicyError(f"{path}: figures_to names {len(policy.figures_to)} addresses, at most {MAX_SERVICES}")
    for address in policy.figures_to:
        if not _ADDRESS.fullmatch(address):
            raise PolicyError(f"{path}: figures_to: {address!r} is not of the form https://HOST[:PORT]")
    if len(policy.datasets) > MAX_DATASETS:
        raise PolicyError(f"{path}: {len(policy.datasets)} data sets, at most {MAX_DATASETS}; one may have many files")
    names: set[str] = set()
    for dataset in policy.datasets:
        for key in ("name", "licence", "language", "field"):
            text = getattr(dataset, key)
            if not text.strip():
                raise PolicyError(f"{path}: dataset.{key} is empty")
            if any(unicodedata.category(char) in _INVISIBLE or char in _TURNS_TEXT for char in text):
                raise PolicyError(f"{path}: dataset.{key} has control characters")
            if len(text) > MAX_TEXT_CHARACTERS:
                raise PolicyError(f"{path}: dataset.{key} is longer than {MAX_TEXT_CHARACTERS} characters")
        if dataset.name in names:
            raise PolicyError(f"{path}: two data sets are called {dataset.name}")
        names.add(dataset.name)
        if not is_jurisdiction(dataset.residency):
            raise PolicyError(
                f"{path}: dataset.residency of {dataset.name} is {dataset.residency!r}, not a two-letter "
                "ISO 3166 code such as DE"
            )
        if dataset.encoding and not is_encoding(dataset.encoding):
            raise PolicyError(
                f"{path}: dataset.encoding of {dataset.name} is {dataset.encoding!r}, not a code page that Python "
                "knows, such as latin-1, cp1252, shift_jis or gb18030"
            )
        if not dataset.uses:
            raise PolicyError(f"{path}: dataset.uses of {dataset.name} is empty: it may be used for nothing")
        if dataset.votes and dataset.privacy is not Privacy.LICENCE:
            raise PolicyError(f'{path}: {dataset.name} has privacy = "{dataset.privacy}", and no vote is under that')
        if dataset.privacy is Privacy.DP and policy.dp is None:
            raise PolicyError(f'{path}: {dataset.name} has privacy = "dp", and there is no [dp] table')
        if not dataset.files:
            raise PolicyError(f"{path}: dataset.files of {dataset.name} is empty")
        for glob in dataset.files:
            if not glob or "\\" in glob or PurePosixPath(glob).is_absolute() or ".." in glob.split("/"):
                raise PolicyError(f"{path}: dataset.files of {dataset.name}: {glob!r} leaves the data folder")
