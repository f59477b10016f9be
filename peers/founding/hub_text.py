"""A Hugging Face data set as text for `tapestry corpus pack`: its files at one commit, and labels from its card."""

import io
import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec
from huggingface_hub import HfApi, constants, errors, hf_hub_url, parse_hf_uri
from huggingface_hub.hf_api import RepoFile
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff  # pyright: ignore[reportPrivateImportUsage]

from peers.data.accounting import Accounting
from peers.data.formats.fields import FieldError
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, Parts, parts_in
from peers.data.shards.chat_files import ConversationsError, Row, has_conversations_in, rows_in
from peers.data.shards.pieces import OnProgress, TextFile
from peers.models.hub import MAIN, is_commit
from peers.models.hub_download import ANSWER_S, HTTP_ERROR, quietly
from swarm.errors import DataError, UsageError
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    HIDDEN,
    LeftOut,
    describe_left_out,
    metadata_keyword,
    unknown_format,
)
from swarm.sovereignty.files.formats import FileKind, format_of
from swarm.sovereignty.files.patterns import Patterns
from swarm.sovereignty.policy import Dataset
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_SPLIT = re.compile(r"(?<![a-z])(train|training|test|testing|validation|valid|val|dev|eval)(?![a-z])")
_TRAIN = {"train", "training"}
_NAMED = 8
_FORM = "hf://datasets/OWNER/NAME[@REVISION][/PATH]"


class _Split(msgspec.Struct, frozen=True):
    split: str
    path: str | list[str]


class DatasetConfig(msgspec.Struct, frozen=True):
    """An entry of `configs` in a data set's card."""

    config_name: str = "default"
    default: bool = False
    data_dir: str = ""
    data_files: str | list[str | _Split] = "**"

    @property
    def patterns(self) -> list[str]:
        """Those of the training split, or of all splits if none is called so."""
        entries = [self.data_files] if isinstance(self.data_files, str) else self.data_files
        entries = [each for each in entries if isinstance(each, _Split) and each.split == "train"] or entries
        paths = [each.path if isinstance(each, _Split) else each for each in entries]
        found = [each for path in paths for each in ([path] if isinstance(path, str) else path)]
        return [Path(self.data_dir, each).as_posix() for each in found]

    def covers(self, name: str) -> bool:
        # Unlike a policy's patterns, these have brackets, and a star of fnmatch crosses folders.
        return any(
            fnmatchcase(name, each.replace("**/", "*")) and ("**" in each or name.count("/") == each.count("/"))
            for each in self.patterns
        )


def select_config(path: str, card: Mapping[str, Any], address: str) -> DatasetConfig | None:
    """The config that a typed path names, or the default one for an empty path. None for a folder or a pattern.

    Raises:
        UsageError: the card has several configs, and no default.
    """
    try:
        configs = msgspec.convert(card.get("configs") or [], list[DatasetConfig], strict=False)
    except msgspec.ValidationError:
        return None
    if path or not configs:
        return next((config for config in configs if config.config_name == path), None)
    usual = [each for each in configs if each.default or each.config_name == "default" or len(configs) == 1]
    if not usual:
        names = [config.config_name for config in configs]
        raise UsageError(
            f"{address} has {len(names):,} configs ({format_names(names)}): name one, as in {address}/{names[0]}"
        )
    return usual[0]


def common_folder(patterns: list[str]) -> str:
    """The deepest folder that holds all files that the patterns can match; empty for the whole data set."""
    common: list[str] = []
    for parts in zip(*(pattern.split("/") for pattern in patterns), strict=False):
        if len(set(parts)) > 1 or re.search(r"[*?\[]", parts[0]) or format_of(parts[0]):
            break
        common.append(parts[0])
    return "/".join(common)


def select_files(sizes: Mapping[str, int], path: str, config: DatasetConfig | None) -> tuple[list[str], list[LeftOut]]:
    """The files to pack in order, and those that are left out although the path or the config covers them."""
    if config is not None:
        covered = sorted(filter(config.covers, sizes))
    else:
        matching = Patterns([[path or "**"]]).assign(sizes).matching
        covered = sorted(name for name in sizes if matching[name])
    left_out = {name: why for name in covered if name != path and (why := _no_text(name, sizes[name], path))}
    splits = {name: set(_SPLIT.findall(name.lower())) for name in covered if name not in left_out}
    if any(_TRAIN & named for named in splits.values()):
        why = "a test or validation split, which a pattern of its own takes"
        left_out |= {name: LeftOut(Path(name), why) for name, named in splits.items() if named and not _TRAIN & named}
    return [name for name in covered if name not in left_out and format_of(name)], list(left_out.values())


def format_names(names: list[str]) -> str:
    return ", ".join(names[:_NAMED]) + (", ..." if len(names) > _NAMED else "")


def _no_text(name: str, size_bytes: int, typed: str) -> LeftOut | None:
    path, form = Path(name), format_of(name)
    if any(part.startswith(".") for part in path.parts):
        return LeftOut(path, HIDDEN)
    if form is None or form.kind is FileKind.TOKENS:
        return unknown_format(path, size_bytes)
    if form.is_document and not typed.lower().endswith(path.suffix.lower()):  # such as the data set's paper
        return LeftOut(path, "its text is extracted only if the address names its ending", size_bytes)
    return LeftOut(path, ABOUT_DATA) if metadata_keyword(path.name) else None


RETRIES = 5
"""Of one range, with pauses that grow from one second to eight."""
_FIRST_BYTES, _MAX_BYTES = 2**16, 2**23
"""Ranges double from the one size to the other: a small corpus downloads little, and a large one asks seldom."""


@dataclass(frozen=True)
class HubDataset:
    """A data set of the hub, at a branch, a tag or a commit."""

    repo: str
    revision: str

    @contextmanager
    def asked(self) -> Generator[None]:
        """Turns every failure of a request into a sentence. Raises UsageError or DataError."""
        try:
            with quietly():
                yield
        except errors.GatedRepoError:
            raise DataError(
                f"{self.repo} is gated: accept its terms at {constants.ENDPOINT}/datasets/{self.repo}, then log in "
                "with `hf auth login` or set HF_TOKEN"
            ) from None
        except errors.RevisionNotFoundError:
            remedy = "give a branch, tag or commit, or none"
            raise UsageError(f"{self.repo} has no revision {self.revision}: {remedy}") from None
        except errors.HfHubHTTPError as error:
            status = error.response.status_code
            if status in (401, 403, 404):  # the hub does not tell missing sets from private ones
                remedy = "check the spelling, or log in with `hf auth login` if it is private"
                raise UsageError(f"Hugging Face gives no data set {self.repo}: {remedy}") from None
            raise DataError(f"Hugging Face answers {status} for {self.repo}: try again later") from None
        except (HTTP_ERROR, OSError, ValueError, KeyError, TypeError):  # the last three: a hotel's login page answered
            remedy = "unset HF_HUB_OFFLINE" if constants.HF_HUB_OFFLINE else "check the network"
            raise DataError(f"Hugging Face cannot be reached for {self.repo}: {remedy}, and try again") from None


class HubFile(io.RawIOBase):
    """One file, which can be read at any place. Reading raises UsageError or DataError."""

    def __init__(self, dataset: HubDataset, path: str, size_bytes: int, progress: OnProgress) -> None:
        """`progress` is called with numbers of bytes, which add up to at most the file's size."""
        self._dataset = dataset
        self._path = path
        self._size_bytes = size_bytes
        self._progress = progress
        self._at = self._start = 0
        self._held = b""
        self._range_bytes = _FIRST_BYTES
        self.untold_bytes = size_bytes

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = max(0, offset + (0, self._at, self._size_bytes)[whence])
        return self._at

    def readinto(self, buffer: "WriteableBuffer") -> int:
        if self._at >= self._size_bytes:
            return 0
        if not 0 <= self._at - self._start < len(self._held):
            self._fetch()
        view, first = memoryview(buffer), self._at - self._start
        found = memoryview(self._held)[first : first + len(view)]
        view[: len(found)] = found
        self._at += len(found)
        return len(found)

    def _fetch(self) -> None:
        dataset, start, end = self._dataset, self._at, min(self._size_bytes, self._at + self._range_bytes)
        with dataset.asked():
            response = http_backoff(
                "GET",
                hf_hub_url(dataset.repo, self._path, repo_type="dataset", revision=dataset.revision),
                headers=build_hf_headers() | {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"},
                timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
                max_retries=RETRIES,
            )
            hf_raise_for_status(response)
        if response.status_code != 206:  # a mirror may ignore the range
            start, end = 0, self._size_bytes
        if len(response.content) != end - start:
            raise DataError(f"{self._path} of {dataset.repo} arrives with a wrong size: try again later")
        self._start, self._held = start, response.content
        self._range_bytes = min(_MAX_BYTES, 2 * self._range_bytes)
        told = min(self.untold_bytes, end - start)
        self.untold_bytes -= told
        self._progress(told)


@dataclass(frozen=True)
class HubText:
    """The chosen files of a data set."""

    dataset: HubDataset
    """At a commit, so that all files are of one state."""
    entries: tuple[RepoFile, ...]
    accounting: Accounting
    licences: tuple[str, ...]
    """As the card spells them."""
    languages: tuple[str, ...]
    is_restricted: bool
    """Whether the data set is gated or private."""

    def files(self, labels: Dataset) -> list[TextFile]:
        """The files, to be read with the settings of these labels."""
        found: list[TextFile] = []
        for entry in self.entries:
            file = DataFile.at(f"hf://datasets/{self.dataset.repo}/{entry.path}", labels)
            found.append(TextFile(file, entry.size, entry.blob_id, partial(self._parts, entry, file)))
        return found

    def _parts(self, entry: RepoFile, file: DataFile, progress: OnProgress, remarks: Remarks | None) -> Parts:
        remote = HubFile(self.dataset, entry.path, entry.size, progress)
        try:
            yield from parts_in(io.BufferedReader(remote), file, remarks)
        except FieldError as error:
            # Looking only now saves plain text a second download of its first rows.
            if has_conversations_in(io.BufferedReader(HubFile(self.dataset, entry.path, entry.size, progress)), file):
                raise ConversationsError(file.name, partial(self._rows, entry, file)) from None
            raise DataError(
                f"{error.lack}: name the one with the text, as in --field {shell_word(error.likely)}"
            ) from None
        progress(remote.untold_bytes)

    def _rows(self, entry: RepoFile, file: DataFile, progress: OnProgress, remarks: Remarks | None) -> Iterator[Row]:
        remote = HubFile(self.dataset, entry.path, entry.size, progress)
        yield from rows_in(io.BufferedReader(remote), file, remarks)
        progress(remote.untold_bytes)


def find_dataset(typed: str) -> HubText:
    """Asks the hub for the card and the list of files.

    Raises:
        UsageError: there is no such data set, revision or path, or a config must be named.
        DataError: the data set is gated or has no data files, or the hub is out of reach.
    """
    named, path = _parsed(typed)
    with named.asked():
        info = HfApi().dataset_info(named.repo, revision=named.revision, timeout=ANSWER_S)
        card: dict[str, Any] = info.card_data.to_dict() if info.card_data else {}
        if not info.sha or not is_commit(info.sha):
            raise ValueError("another server has answered")
    dataset = HubDataset(named.repo, info.sha)
    address = f"hf://datasets/{named.repo}" + ("" if named.revision == MAIN else f"@{named.revision}")
    config = select_config(path, card, address)
    folder = common_folder(config.patterns if config else [path]) or None
    entries: dict[str, RepoFile] = {}
    with dataset.asked(), suppress(errors.RemoteEntryNotFoundError):  # no such folder
        tree = HfApi().list_repo_tree(dataset.repo, folder, recursive=True, revision=info.sha, repo_type="dataset")
        entries = {entry.path: entry for entry in tree if isinstance(entry, RepoFile)}
    names, left_out = select_files({name: entry.size for name, entry in entries.items()}, path, config)
    if not names and not left_out and path:
        there = format_names(sorted({file.rfilename.partition("/")[0] for file in info.siblings or ()}))
        raise UsageError(f"{address} has no config, folder or file {path}" + (f", but {there}" if there else ""))
    if not names:
        raise DataError(
            f"{'; '.join([f'{address} holds no data file', *describe_left_out(left_out)])}; the hub keeps many data sets as "
            f"Parquet too: try hf://datasets/{named.repo}@refs/convert/parquet"
        )
    return HubText(
        dataset,
        tuple(entries[name] for name in names),
        Accounting(Path(), sum(entries[name].size for name in names), left_out),
        _words(card, "license_name") or _words(card, "license"),
        _words(card, "language"),
        bool(info.gated or info.private),
    )


def _parsed(typed: str) -> tuple[HubDataset, str]:
    """The data set, and the path in it. An address that went through `Path` has lost a slash."""
    try:
        uri = parse_hf_uri(re.sub(r"^(\w+):/+", r"\1://", typed.strip()))
    except ValueError:
        uri = None
    if uri is None or uri.type != "dataset":
        raise UsageError(f"{typed} names no data set of Hugging Face: write {_FORM}")
    return HubDataset(uri.id, uri.revision or MAIN), uri.path_in_repo.strip("/")


def _words(card: Mapping[str, Any], key: str) -> tuple[str, ...]:
    found: object = card.get(key)
    every = cast(list[object], found) if isinstance(found, list) else [found]
    return tuple(each for each in every if isinstance(each, str) and each.strip())
