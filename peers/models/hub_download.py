"""Downloads the files that a run needs of a Hugging Face model into the shared cache, all from one commit.

`huggingface_hub` transfers and resumes files, and shows progress in a terminal. It gives a file its final name only
once it is complete, so a file that exists needs no download. A *snapshot* is the cache's folder for one commit.
"""

import errno
import hashlib
import re
import shutil
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.parse import quote

from huggingface_hub import ModelInfo, constants, errors, hf_hub_download
from huggingface_hub.hf_api import RepoSibling
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff  # pyright: ignore[reportPrivateImportUsage]
from huggingface_hub.utils import logging as hub_logging

from peers.models import hub
from peers.models.hub import CONFIG_NAME, INDEX_NAME, WEIGHTS_NAME, HubId
from peers.terminal.figures import format_size
from swarm.errors import ModelError, StateError, TapestryError, UsageError
from swarm.platform.files import remove_file
from swarm.runtime.install_commands import hub_login_command
from swarm.storage.disk import replace_file

LISTING_TIMEOUT_S = 10.0
"""The timeout of the request that lists a model's files."""
_TOKENIZER_NAME = "tokenizer.json"
# Matches the small files that go with the weights. Line by line: configs, the tokenizer's JSON files, its other files,
# chat templates, the model card, and licences.
_BESIDE_WEIGHTS = re.compile(
    r"((generation|tokenizer|processor|preprocessor|video_preprocessor)_)?config\.json"
    r"|(tokenizer|special_tokens_map|added_tokens|vocab|chat_template)\.json"
    r"|(tokenizer|spiece)\.model|(merges|vocab)\.txt"
    r"|(chat_template|additional_chat_templates/[\w.-]+)\.jinja"
    r"|README\.md"
    r"|(?i:([\w-]+[_-])?(licen[cs]e|notice|copying|us(ag)?e[_-]policy)([\w-]|\.\d)*(\.(txt|md|rst|pdf))?)"
)
HTTP_ERROR: type[Exception] = errors.HTTPError  # pyright: ignore[reportPrivateImportUsage]
"""The base class of the errors of the hub's HTTP client, whose package differs between versions of the library."""


def download(hub_id: HubId, *, weights: bool) -> Path:
    """Download a model, and return its snapshot. If the hub cannot list it, a complete snapshot in the cache will do.

    Raises:
        UsageError: The hub has no such model or revision.
        ModelError: The model is gated or has no safetensors, the hub is out of reach, or the download failed.
    """
    cached = _find_complete_snapshot(hub_id, weights=weights)
    try:
        commit, files = _list_files(hub_id, retries=2 if cached is None else 0)
    except TapestryError:
        if cached is not None:
            return cached
        raise
    _check_listing(hub_id, files, weights=weights)

    # Tokenizer and weights come last, because without a network they are the sign of a complete snapshot. The sort key
    # is true only for the tokenizer, which moves it to the end.
    folder = hub_id.cache / "snapshots" / commit
    small_files = sorted(filter(_BESIDE_WEIGHTS.fullmatch, files), key=lambda name: name == _TOKENIZER_NAME)
    _fetch(hub_id, folder, [files[name] for name in small_files])
    if weights:
        _fetch_weights(hub_id, folder, files)

    if hub_id.revision != commit:
        # Note the revision's commit for times without a network, in the place where the library looks for it too.
        ref = hub_id.cache / "refs" / hub_id.revision
        with suppress(OSError, StateError):  # a cache may be read-only
            ref.parent.mkdir(parents=True, exist_ok=True)
            replace_file(ref, [commit.encode()])
    return folder


def _find_complete_snapshot(hub_id: HubId, *, weights: bool) -> Path | None:
    snapshot = hub.snapshot_in(hub_id.cache, hub_id.revision)
    if snapshot is None:
        return None
    is_complete = hub.has_weights(snapshot) if weights else (snapshot / _TOKENIZER_NAME).is_file()
    return snapshot if is_complete else None


def _check_listing(hub_id: HubId, files: dict[str, RepoSibling], *, weights: bool) -> None:
    """Check that a repository has the files that are needed. Raises ModelError."""
    if weights:
        hub.refuse_only_pickles(hub_id.repo, files)
        has_safetensors = WEIGHTS_NAME in files or INDEX_NAME in files
        if CONFIG_NAME not in files or not has_safetensors:
            raise ModelError(
                f"{hub_id.repo} has no {CONFIG_NAME} with {WEIGHTS_NAME}: if it is an adapter or a converted copy, "
                "name the model that it was made from"
            )
    elif CONFIG_NAME not in files and _TOKENIZER_NAME not in files:
        raise ModelError(f"{hub_id.repo} has no {_TOKENIZER_NAME}: name the model that it was made from")


def _fetch_weights(hub_id: HubId, folder: Path, files: dict[str, RepoSibling]) -> None:
    """Download the single file of weights, or else the index and then the shards that it names."""
    _fetch(hub_id, folder, [files.get(WEIGHTS_NAME) or files[INDEX_NAME]])
    shards = hub.weight_names(folder)
    missing = [name for name in shards if name not in files]
    if missing:
        raise ModelError(f"{hub_id.repo} lacks {missing[0]}, which its index names: take another revision or model")
    _fetch(hub_id, folder, [files[name] for name in shards])


def _list_files(hub_id: HubId, retries: int) -> tuple[str, dict[str, RepoSibling]]:
    """Return the revision's commit, and its files by name. `HfApi.model_info` would not wait out a rate limit."""
    url = f"{constants.ENDPOINT}/api/models/{hub_id.repo}/revision/{quote(hub_id.revision, safe='')}?blobs=true"
    request = partial(http_backoff, max_retries=retries, retry_on_exceptions=(), retry_on_status_codes=429)
    try:
        # This is not silenced, so that the library says how long it waits.
        response = request("GET", url, headers=build_hf_headers(), timeout=LISTING_TIMEOUT_S)
        with silence_hub_warnings():
            hf_raise_for_status(response)
            info = ModelInfo(**response.json())
    except (HTTP_ERROR, OSError) as error:
        raise _explain_refusal(hub_id, error) or _unreachable_error(hub_id) from None
    except ValueError, KeyError, TypeError:  # another server has answered, such as a hotel's login page
        raise _unreachable_error(hub_id) from None

    if not info.sha or not hub.is_commit(info.sha):
        raise _unreachable_error(hub_id)
    return info.sha, {file.rfilename: file for file in info.siblings or ()}


def _fetch(hub_id: HubId, folder: Path, files: Sequence[RepoSibling]) -> None:
    """Download and verify those of the files that the snapshot lacks."""
    try:
        missing = [file for file in files if not (folder / file.rfilename).is_file()]
        _require_free_space(hub_id, missing)
        for file in missing:
            with silence_hub_warnings():
                hf_hub_download(hub_id.repo, file.rfilename, revision=folder.name)
            _verify(hub_id, folder / file.rfilename, file)
    except (HTTP_ERROR, OSError, RuntimeError, errors.XetDownloadError) as error:  # hf_xet raises RuntimeError
        raise _explain_refusal(hub_id, error) or _explain_failure(hub_id, error) from None


def _require_free_space(hub_id: HubId, files: Sequence[RepoSibling]) -> None:
    # Another revision may have brought the same content, which then takes no more space.
    blobs = hub_id.cache / "blobs"
    new_files = [file for file in files if not (file.lfs and (blobs / file.lfs.sha256).exists())]
    needed_bytes = sum(file.size or 0 for file in new_files)

    existing_parent = next(path for path in hub_id.cache.parents if path.exists())
    free_bytes = shutil.disk_usage(existing_parent).free
    if needed_bytes > free_bytes:
        raise _no_space_error(hub_id, f"{format_size(needed_bytes)} are needed, and {format_size(free_bytes)} free")


def _verify(hub_id: HubId, path: Path, file: RepoSibling) -> None:
    """Compare a large file with the hub's digest, since the library compares only sizes. A damaged one is removed."""
    if file.lfs is None:
        return
    with path.open("rb") as opened:
        if hashlib.file_digest(opened, "sha256").hexdigest() == file.lfs.sha256:
            return

    remove_file(path.resolve())  # the blob
    remove_file(path, missing_ok=True)  # the snapshot's link to it
    raise ModelError(f"{file.rfilename} of {hub_id.repo} arrived damaged, and was removed: run the command again")


@contextmanager
def silence_hub_warnings() -> Generator[None]:
    """Silence the library's warnings, which would appear above our own message on the same failure."""
    level = hub_logging.get_verbosity()
    hub_logging.set_verbosity_error()
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        hub_logging.set_verbosity(level)


def _explain_refusal(hub_id: HubId, error: Exception) -> TapestryError | None:
    """Return the error for a request that the hub has turned down, or None for any other failure."""
    cause = error.__cause__ if isinstance(error, errors.LocalEntryNotFoundError) else error
    if not isinstance(cause, errors.HfHubHTTPError):
        return None
    if isinstance(cause, errors.GatedRepoError):
        return ModelError(
            f"{hub_id.repo} is gated: accept its terms at {constants.ENDPOINT}/{hub_id.repo}, then log in with "
            f"`{hub_login_command()}` or set HF_TOKEN"
        )
    if isinstance(cause, errors.RevisionNotFoundError):
        return UsageError(f"{hub_id.repo} has no revision {hub_id.revision}: give a branch, tag or commit, or none")
    if cause.response.status_code in (401, 403, 404):  # the hub does not tell missing models from private ones
        name = hub_id.repo if hub_id.revision == hub.MAIN else f"{hub_id.repo}@{hub_id.revision}"
        return UsageError(
            f"{name} does not exist as a folder, and Hugging Face gives no such model: check the spelling, or log in "
            f"with `{hub_login_command()}` if it is private"
        )
    return ModelError(f"Hugging Face answers {cause.response.status_code} for {hub_id.repo}: try again later")


def _unreachable_error(hub_id: HubId) -> ModelError:
    remedy = "unset HF_HUB_OFFLINE" if constants.HF_HUB_OFFLINE else "check the network"
    return ModelError(
        f"{hub_id.repo} is not on this machine, and Hugging Face cannot be reached: {remedy}, or give a folder with "
        "the model"
    )


def _explain_failure(hub_id: HubId, error: Exception) -> ModelError:
    """Return the error for a download that failed on this machine or on the way."""
    code = error.errno if isinstance(error, OSError) else None
    if code in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(error):
        return _no_space_error(hub_id, "the disk is full")
    if code in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR):
        return ModelError(f"the cache {hub_id.cache.parent} cannot be written: set HF_HUB_CACHE to another folder")
    return ModelError(f"the download of {hub_id.repo} broke off: run the command again, which keeps the finished files")


def _no_space_error(hub_id: HubId, reason: str) -> ModelError:
    return ModelError(
        f"{hub_id.repo} does not fit into {hub_id.cache.parent} ({reason}): make room, or set HF_HUB_CACHE to a folder "
        "on another disk"
    )
