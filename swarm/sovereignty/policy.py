"""Reads and validates `policy.toml`, which gives each data set in a data folder a label, residency, licence and uses.

The *label* says how far anything derived from the data may travel, and the *residency* is the country whose law applies
to it.

The reader fails closed: it refuses unknown versions, unknown or missing keys, and invalid values. Label, residency,
licence, language and uses have no defaults, so the owner has to state them. `privacy` defaults to "licence", which
demands no protection beyond the checks of licence and uses that every peer makes anyway.

A policy only describes data. `gate.py` decides what may leave, and `files/labelling.py` finds each data set's files.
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
MAX_SCORE_NAMES = 32
MAX_SCORE_NAME_CHARACTERS = 64
MAX_DP_BATCH = 65_536
_SERVICE_ADDRESS = re.compile(r"https?://[A-Za-z0-9.:\[\]-]+")
_CONTROL_CATEGORIES = frozenset(("Cc", "Cs", "Zl", "Zp"))
"""The Unicode categories of control characters, surrogates, and line and paragraph separators."""
_BIDI_CONTROLS = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
"""Characters that change the direction in which text is displayed."""
_STRING_OR_UNUSUAL_SPACE = re.compile(
    r"""(?s)("{3}(?:\\.|[^\\])*?"{3,5}|'{3}.*?'{3,5}|"(?:\\.|[^"\\\n])*"|'[^'\n]*'|#[^\n]*)"""
    r"|[\u00a0\u2000-\u200b\u202f\u205f\u3000\ufeff]"
)
"""Matches a TOML string or comment as group 1, or else an unusual space that web pages and word processors insert."""
_CURLY_QUOTE_BEFORE_VALUE = re.compile("[=,[] *[\u2018\u201a\u201c-\u201e\u00ab]")
_INVALID_CHOICE_ERROR = re.compile(r"Invalid enum value.*\b(label|uses|privacy|quoting|unit)(\[\d+\])?`$")

Quoting = Literal["auto", "csv", "none"]
Unit = Literal["sequence", "document", "conversation"]


class Dataset(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[dataset]]` table: a group of files, and the restrictions on them."""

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
    """The encoding, such as "cp1252", of those files that are not UTF-8 and have no byte-order mark."""
    quoting: Quoting = "auto"
    """Whether quotation marks in its tables enclose cells ("csv"), or are text ("none")."""
    drop_duplicates: bool = False
    """Whether a document or conversation that equals an earlier one is left out."""
    exclude: tuple[str, ...] = ()
    """Globs of files and folders that do not belong to this data set, although `files` matches them. "a.mbox#7" stands
    for the seventh mail of a mailbox."""
    held_out_votes: bool = False
    """Whether the peer may score candidate bases on the part of this training text that it holds out, and vote."""
    require_held_out: bool = True
    """Whether a build that trains on this data needs text for evaluation, in its language and in another. `build auto`
    holds text out by itself, so it needs that only if the policy says `true` explicitly."""
    scores: bool | None = None
    """Whether the other members may see the loss on this data set. If false, they see no score that depends on it. If
    left out, they see only the held-out loss over all training data. Private and `dp` data never shares scores."""
    score_names: tuple[str, ...] = ()
    """The names of the exams and metrics on this data set that the other members may see."""


class DpRules(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of DP-SGD for data sets with `privacy = "dp"`."""

    epsilon: float
    """The privacy budget over all rounds. Training stops before it would be exceeded."""
    noise_multiplier: float
    """Standard deviation of the noise on a sum of clipped gradients, in units of `max_grad_norm`."""
    max_grad_norm: float
    """L2 norm that the gradient of one unit is clipped to."""
    unit: Unit = "sequence"
    """What counts as one example. The privacy guarantee hides whether any single example was in the data."""
    batch_size: int = 0
    """The average number of examples that a step samples. 0 uses the charter's `training.batch_size`."""


class Policy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a policy file."""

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
        """The SHA-256 of the policy in canonical JSON (RFC 8785), in hex. Decisions identify their policy by it."""
        content = serialization.to_builtins(msgspec.structs.replace(self, origin=""))
        # These keys are omitted at their defaults, so that policies written before they existed keep their digest.
        if not self.figures_to:
            del content["figures_to"]
        for dataset in content["datasets"]:
            if not dataset["votes"]:
                del dataset["votes"]
        return hashlib.sha256(rfc8785.dumps(content)).hexdigest()


OPEN_ONLY = Policy(version=2, datasets=(), origin="the built-in open-only policy")
"""The policy of a peer in an open run whose owner labels nothing: all its data is open, for the Shared Base only."""


class _PolicyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A policy with its keys as they are spelt in TOML."""

    version: Literal[2]
    dataset: tuple[Dataset, ...]
    isolation: str = NONE
    dp: DpRules | None = None
    figures_to: tuple[str, ...] = ()


_CHOICES: dict[str, Sequence[str]] = {
    "label": tuple(Label),
    "uses": tuple(Use),
    "privacy": tuple(Privacy),
    "quoting": get_args(Quoting),
    "unit": get_args(Unit),
}
"""The permitted values of the keys that have a fixed set of them, for error messages."""


class _Versioned(msgspec.Struct, frozen=True):
    """Only the version of a policy file, which is decoded first so that another version gets a helpful error."""

    version: int


def find_policy(folder: Path, explicit: Path | None) -> Path:
    """Return the path of a data folder's policy: `explicit` if it is given, or else `policy.toml` in the folder.

    Raises:
        UsageError: The file `explicit` does not exist.
        UnlabelledDataError: No file was given, and the folder has none.
    """
    if explicit is not None:
        if not explicit.exists():
            raise UsageError(f"policy file {explicit} does not exist")
        return explicit

    default_path = folder / POLICY_NAME
    if not default_path.is_file():
        raise UnlabelledDataError(f"{folder} has no {POLICY_NAME}: data without a label is refused")
    return default_path


def read_policy(path: Path) -> Policy:
    """Read and validate a policy file.

    Raises:
        UsageError: The file does not exist.
        UnlabelledDataError: A data set has no label.
        PolicyError: The file is unreadable or not TOML, or a key is missing, unknown or invalid.
    """
    policy = _decode(_read_bytes(path), path)
    _check_policy(policy, path)
    return policy


def datasets_with_key(path: Path, key: str) -> set[str]:
    """Return the names of the data sets for which a policy file states a key. Raises as `read_policy`."""
    data = _read_bytes(path)
    datasets = _decode(data, path).datasets
    tables = msgspec.toml.decode(_normalise_spaces(decode_document(data)))["dataset"]
    return {dataset.name for dataset, table in zip(datasets, tables, strict=True) if key in table}


def _read_bytes(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_POLICY_BYTES + 1)
    except FileNotFoundError:
        raise UsageError(f"policy file {path} does not exist") from None
    except OSError as error:
        raise PolicyError(f"cannot read the policy file {path}: {error.strerror}", Reason.UNREADABLE) from None
    if len(data) > MAX_POLICY_BYTES:
        raise PolicyError(f"{path} is longer than {MAX_POLICY_BYTES} bytes", Reason.TOO_LONG)
    return data


def _decode(data: bytes, path: Path) -> Policy:
    """Parse a policy file, and turn the decoder's errors into ones that its author can act on."""
    try:
        text = _normalise_spaces(decode_document(data))
    except NotTextError as error:
        raise PolicyError(f"{path}, {error}: save it as UTF-8", Reason.NOT_TOML) from None

    try:
        _check_version(msgspec.toml.decode(text, type=_Versioned).version, path)
        parsed = msgspec.toml.decode(text, type=_PolicyFile)
    except msgspec.ValidationError as error:
        cause = f"{path}, {describe_error(text, error)}"
        if "missing required field `label`" in cause:
            raise UnlabelledDataError(f"{cause}: data without a label is refused") from None
        raise PolicyError(cause + _hint_at_choices(cause), _reason_code(cause)) from None
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        remedy = ""
        if _CURLY_QUOTE_BEFORE_VALUE.search(text):
            remedy = '; write straight quotation marks (") instead of curly ones'
        raise PolicyError(f"{path} is not TOML: {error}{remedy}", Reason.NOT_TOML) from None

    return Policy(
        version=parsed.version,
        datasets=parsed.dataset,
        dp=parsed.dp,
        isolation=parsed.isolation,
        figures_to=parsed.figures_to,
        origin=str(path),
    )


def _normalise_spaces(text: str) -> str:
    """Replace unusual spaces by ordinary ones, except within strings and comments."""
    return _STRING_OR_UNUSUAL_SPACE.sub(lambda match: match[1] or " ", text)


def _check_version(version: int, path: Path) -> None:
    if version == 1:
        cause = f"{path}: policy version 1 does not say what data may be used for"
        remedy = f"write version = {POLICY_VERSION}, and in every [[dataset]] uses = [...] out of {', '.join(Use)}"
        raise PolicyError(f"{cause}: {remedy}", Reason.UNKNOWN_VERSION)
    if version != POLICY_VERSION:
        cause = f"{path}: version {version} is not one this program knows ({POLICY_VERSION})"
        raise PolicyError(f"{cause}, so nothing in it is used", Reason.UNKNOWN_VERSION)


def _hint_at_choices(cause: str) -> str:
    """Return a suffix that lists the permitted values, if the decoder's message is about an invalid choice."""
    match = _INVALID_CHOICE_ERROR.search(cause)
    if match is None:
        return ""
    key = match[1]
    return f": expected {' | '.join(_CHOICES[key])}"


def _reason_code(cause: str) -> Reason:
    """Return the reason code for one of the decoder's error messages."""
    if "missing required field" in cause:
        return Reason.MISSING_FIELD
    if "unknown field" in cause:
        return Reason.UNKNOWN_KEY
    if cause.endswith("].label`"):
        return Reason.UNKNOWN_LABEL
    return Reason.BAD_VALUE


def _check_policy(policy: Policy, path: Path) -> None:
    """Raise `PolicyError` for the first value that has the right type but is not allowed."""
    if policy.isolation not in LEVELS:
        raise PolicyError(f"{path}: isolation is {policy.isolation!r}, not one of {', '.join(LEVELS)}")
    if policy.dp is not None:
        _check_dp_rules(policy.dp, path)

    if len(policy.figures_to) > MAX_SERVICES:
        raise PolicyError(f"{path}: figures_to names {len(policy.figures_to)} addresses, at most {MAX_SERVICES}")
    for address in policy.figures_to:
        if not _SERVICE_ADDRESS.fullmatch(address):
            raise PolicyError(f"{path}: figures_to: {address!r} is not of the form https://HOST[:PORT]")

    if len(policy.datasets) > MAX_DATASETS:
        raise PolicyError(f"{path}: {len(policy.datasets)} data sets, at most {MAX_DATASETS}; one may have many files")
    names: set[str] = set()
    for dataset in policy.datasets:
        _check_text_fields(dataset, path)
        if dataset.name in names:
            raise PolicyError(f"{path}: two data sets are called {dataset.name}")
        names.add(dataset.name)
        _check_dataset(dataset, policy, path)
        _check_score_names(dataset, path)


def _check_dp_rules(rules: DpRules, path: Path) -> None:
    for key in ("epsilon", "noise_multiplier", "max_grad_norm"):
        value = getattr(rules, key)
        if not (math.isfinite(value) and value > 0):
            raise PolicyError(f"{path}: dp.{key} is {value}, expected a number above 0")
    if not 0 <= rules.batch_size <= MAX_DP_BATCH:
        raise PolicyError(f"{path}: dp.batch_size is {rules.batch_size}, expected 0 to {MAX_DP_BATCH:,}")


def _check_text_fields(dataset: Dataset, path: Path) -> None:
    """Check that a data set's free-text values are present, short and safe to display."""
    for key in ("name", "licence", "language", "field"):
        text = getattr(dataset, key)
        if not text.strip():
            raise PolicyError(f"{path}: dataset.{key} is empty")
        if any(unicodedata.category(char) in _CONTROL_CATEGORIES or char in _BIDI_CONTROLS for char in text):
            raise PolicyError(f"{path}: dataset.{key} has control characters")
        if len(text) > MAX_TEXT_CHARACTERS:
            raise PolicyError(f"{path}: dataset.{key} is longer than {MAX_TEXT_CHARACTERS} characters")


def _check_score_names(dataset: Dataset, path: Path) -> None:
    key = f"{path}: dataset.score_names of {dataset.name}"
    if len(dataset.score_names) > MAX_SCORE_NAMES:
        raise PolicyError(f"{key} has {len(dataset.score_names)} names, at most {MAX_SCORE_NAMES}")
    for name in dataset.score_names:
        if not (0 < len(name) <= MAX_SCORE_NAME_CHARACTERS and name.isprintable()):
            raise PolicyError(f"{key}: each name must have 1 to {MAX_SCORE_NAME_CHARACTERS} printable characters")


def _check_dataset(dataset: Dataset, policy: Policy, path: Path) -> None:
    """Check a data set's residency, encoding, uses, protection and file patterns."""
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
