"""Reads a Hugging Face data set as text for `tapestry corpus pack`.

`find_dataset` pins the data set to one commit, selects the files of its training split, and takes the licence and the
language from its *card*, the data set's README. A card may list several *configs* (`hub_selection.py`).
The files are not saved to disk: `HubFile` fetches byte ranges as they are read for tokenizing.
"""

import io
import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from huggingface_hub import HfApi, constants, errors, hf_hub_url, parse_hf_uri
from huggingface_hub.hf_api import RepoFile
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff  # pyright: ignore[reportPrivateImportUsage]

from peers.data.accounting import Accounting
from peers.data.formats.missing_text import FieldError
from peers.data.gather import DataFile, Parts, parts_in
from peers.data.shards.chat_files import ConversationsError, Row, has_conversations_in, rows_in
from peers.data.shards.pieces import OnProgress, TextFile
from peers.documents.remarks import Remarks
from peers.founding.hub_selection import common_folder, format_names, select_config, select_files
from peers.models.hub import MAIN, is_commit
from peers.models.hub_download import HTTP_ERROR, LISTING_TIMEOUT_S, silence_hub_warnings
from swarm.errors import DataError, UsageError
from swarm.runtime.install_commands import hub_login_command
from swarm.sovereignty.files.data_folder import (
    describe_left_out,
)
from swarm.sovereignty.policy import Dataset
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer
_ADDRESS_FORM = "hf://datasets/OWNER/NAME[@REVISION][/PATH]"


RETRIES = 5
"""How often the request for a range is repeated, with pauses that grow from one second to eight."""
# Ranges double in size, so that a small corpus downloads little and a large one needs few requests.
_FIRST_RANGE_BYTES = 2**16
_MAX_RANGE_BYTES = 2**23


@dataclass(frozen=True)
class HubDataset:
    """A data set of the hub, at a branch, a tag or a commit."""

    repo: str
    revision: str

    @contextmanager
    def explain_errors(self) -> Generator[None]:
        """Turn every failed request in the block into a `UsageError` or `DataError` that gives a remedy."""
        try:
            with silence_hub_warnings():
                yield
        except errors.GatedRepoError:
            raise DataError(
                f"{self.repo} is gated: accept its terms at {constants.ENDPOINT}/datasets/{self.repo}, then log in "
                f"with `{hub_login_command()}` or set HF_TOKEN"
            ) from None
        except errors.RevisionNotFoundError:
            remedy = "give a branch, tag or commit, or none"
            raise UsageError(f"{self.repo} has no revision {self.revision}: {remedy}") from None
        except errors.HfHubHTTPError as error:
            status = error.response.status_code
            if status in (401, 403, 404):  # the hub does not tell missing sets from private ones
                remedy = f"check the spelling, or log in with `{hub_login_command()}` if it is private"
                raise UsageError(f"Hugging Face gives no data set {self.repo}: {remedy}") from None
            raise DataError(f"Hugging Face answers {status} for {self.repo}: try again later") from None
        except HTTP_ERROR, OSError, ValueError, KeyError, TypeError:  # the last three: a hotel's login page answered
            remedy = "unset HF_HUB_OFFLINE" if constants.HF_HUB_OFFLINE else "check the network"
            raise DataError(f"Hugging Face cannot be reached for {self.repo}: {remedy}, and try again") from None


class HubFile(io.RawIOBase):
    """A seekable file of a data set, fetched in byte ranges. Reading may raise `UsageError` or `DataError`."""

    def __init__(self, dataset: HubDataset, path: str, size_bytes: int, progress: OnProgress) -> None:
        """Open the file. `progress` is called with numbers of bytes, which add up to at most the file's size."""
        self._dataset = dataset
        self._path = path
        self._size_bytes = size_bytes
        self._progress = progress
        self._position = 0
        self._cached = b""
        self._cached_start = 0
        self._range_bytes = _FIRST_RANGE_BYTES
        self.unreported_bytes = size_bytes
        """The part of the file's size that `progress` has not received yet. The caller reports it when it is done."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}
        self._position = max(0, origins[whence] + offset)
        return self._position

    def readinto(self, buffer: "WriteableBuffer") -> int:
        if self._position >= self._size_bytes:
            return 0
        if not 0 <= self._position - self._cached_start < len(self._cached):
            self._fetch_range()

        target = memoryview(buffer)
        offset = self._position - self._cached_start
        data = memoryview(self._cached)[offset : offset + len(target)]
        target[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch_range(self) -> None:
        """Replace the cached bytes with a range that begins at the current position."""
        dataset = self._dataset
        start = self._position
        end = min(self._size_bytes, start + self._range_bytes)
        with dataset.explain_errors():
            response = http_backoff(
                "GET",
                hf_hub_url(dataset.repo, self._path, repo_type="dataset", revision=dataset.revision),
                headers=build_hf_headers() | {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"},
                timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
                max_retries=RETRIES,
            )
            hf_raise_for_status(response)

        if response.status_code != 206:  # A mirror may ignore the range, and send the whole file.
            start = 0
            end = self._size_bytes
        if len(response.content) != end - start:
            raise DataError(f"{self._path} of {dataset.repo} arrives with a wrong size: try again later")
        self._cached_start = start
        self._cached = response.content
        self._range_bytes = min(_MAX_RANGE_BYTES, 2 * self._range_bytes)

        new_bytes = min(self.unreported_bytes, end - start)
        self.unreported_bytes -= new_bytes
        self._progress(new_bytes)


@dataclass(frozen=True)
class HubText:
    """The selected files of a data set, with what its card says about them."""

    dataset: HubDataset
    """The data set at a commit, so that all files belong to the same version."""
    entries: tuple[RepoFile, ...]
    accounting: Accounting
    licences: tuple[str, ...]
    """The licences as the card spells them."""
    languages: tuple[str, ...]
    is_restricted: bool
    """Whether the data set is gated or private."""

    def files(self, labels: Dataset) -> list[TextFile]:
        """Return the files, to be read with the settings of these labels."""
        text_files: list[TextFile] = []
        for entry in self.entries:
            file = DataFile.at(f"hf://datasets/{self.dataset.repo}/{entry.path}", labels)
            text_files.append(TextFile(file, entry.size, entry.blob_id, partial(self._read_parts, entry, file)))
        return text_files

    def _open(self, entry: RepoFile, progress: OnProgress) -> HubFile:
        return HubFile(self.dataset, entry.path, entry.size, progress)

    def _read_parts(self, entry: RepoFile, file: DataFile, progress: OnProgress, remarks: Remarks | None) -> Parts:
        remote = self._open(entry, progress)
        try:
            yield from parts_in(io.BufferedReader(remote), file, remarks)
        except FieldError as error:
            # The rows have no text field, so they may be conversations. Checking that only now spares plain text a
            # second download of its first rows. The packer catches this error, and reads the file as conversations.
            if has_conversations_in(io.BufferedReader(self._open(entry, progress)), file):
                raise ConversationsError(file.name, partial(self._read_rows, entry, file)) from None
            raise DataError(
                f"{error.problem}: name the one with the text, as in --field {shell_word(error.suggested_field)}"
            ) from None
        progress(remote.unreported_bytes)

    def _read_rows(
        self, entry: RepoFile, file: DataFile, progress: OnProgress, remarks: Remarks | None
    ) -> Iterator[Row]:
        remote = self._open(entry, progress)
        yield from rows_in(io.BufferedReader(remote), file, remarks)
        progress(remote.unreported_bytes)


def find_dataset(typed: str) -> HubText:
    """Ask the hub for a data set's card and list of files, and select the files to pack.

    Raises:
        UsageError: There is no such data set, revision or path, or a config must be named.
        DataError: The data set is gated or has no data files, or the hub is out of reach.
    """
    requested, path = _parse_address(typed)
    with requested.explain_errors():
        info = HfApi().dataset_info(requested.repo, revision=requested.revision, timeout=LISTING_TIMEOUT_S)
        card: dict[str, Any] = info.card_data.to_dict() if info.card_data else {}
        if not info.sha or not is_commit(info.sha):
            raise ValueError("another server has answered")
    dataset = HubDataset(requested.repo, info.sha)

    address = f"hf://datasets/{requested.repo}"
    if requested.revision != MAIN:
        address += f"@{requested.revision}"
    config = select_config(path, card, address)
    folder = common_folder(config.patterns if config else [path]) or None

    entries: dict[str, RepoFile] = {}
    with dataset.explain_errors(), suppress(errors.RemoteEntryNotFoundError):  # no such folder
        tree = HfApi().list_repo_tree(dataset.repo, folder, recursive=True, revision=info.sha, repo_type="dataset")
        entries = {entry.path: entry for entry in tree if isinstance(entry, RepoFile)}
    names, left_out = select_files({name: entry.size for name, entry in entries.items()}, path, config)

    if not names and not left_out and path:
        top_level = format_names(sorted({file.rfilename.partition("/")[0] for file in info.siblings or ()}))
        hint = f", but {top_level}" if top_level else ""
        raise UsageError(f"{address} has no config, folder or file {path}{hint}")
    if not names:
        causes = "; ".join([f"{address} holds no data file", *describe_left_out(left_out)])
        raise DataError(
            f"{causes}; the hub keeps many data sets as "
            f"Parquet too: try hf://datasets/{requested.repo}@refs/convert/parquet"
        )

    return HubText(
        dataset=dataset,
        entries=tuple(entries[name] for name in names),
        accounting=Accounting(Path(), sum(entries[name].size for name in names), left_out),
        licences=_card_values(card, "license_name") or _card_values(card, "license"),
        languages=_card_values(card, "language"),
        is_restricted=bool(info.gated or info.private),
    )


def _parse_address(typed: str) -> tuple[HubDataset, str]:
    """Split an address into the data set and the path within it."""
    try:
        # An address that went through `Path` has lost one of its two slashes.
        uri = parse_hf_uri(re.sub(r"^(\w+):/+", r"\1://", typed.strip()))
    except ValueError:
        uri = None
    if uri is None or uri.type != "dataset":
        raise UsageError(f"{typed} names no data set of Hugging Face: write {_ADDRESS_FORM}")
    return HubDataset(uri.id, uri.revision or MAIN), uri.path_in_repo.strip("/")


def _card_values(card: Mapping[str, Any], key: str) -> tuple[str, ...]:
    """Return the non-empty strings under a key of the card, which may hold one value or a list."""
    entry: object = card.get(key)
    values = cast(list[object], entry) if isinstance(entry, list) else [entry]
    return tuple(value for value in values if isinstance(value, str) and value.strip())
