"""Downloads the files that a run needs of a Hugging Face model into the shared cache, all from one commit.

`huggingface_hub` moves the bytes, resumes, and shows progress in a terminal. It names a file only once it is whole.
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
from swarm.storage.disk import replace_file

ANSWER_S = 10.0
"""Time for the hub to list a model's files."""
_TOKENIZER_NAME = "tokenizer.json"
_BESIDE_WEIGHTS = re.compile(
    r"((generation|tokenizer|processor|preprocessor|video_preprocessor)_)?config\.json"
    r"|(tokenizer|special_tokens_map|added_tokens|vocab|chat_template)\.json"
    r"|(tokenizer|spiece)\.model|(merges|vocab)\.txt"
    r"|(chat_template|additional_chat_templates/[\w.-]+)\.jinja"
    r"|README\.md"
    r"|(?i:([\w-]+[_-])?(licen[cs]e|notice|copying|us(ag)?e[_-]policy)([\w-]|\.\d)*(\.(txt|md|rst|pdf))?)"
)
HTTP_ERROR: type[Exception] = errors.HTTPError  # pyright: ignore[reportPrivateImportUsage]
"""Root of the errors of the hub's HTTP client, whose package differs between its versions."""


def download(named: HubId, *, weights: bool) -> Path:
    """The snapshot of a model. If the hub does not give it, a whole snapshot in the cache will do.

    Raises:
        UsageError: the hub has no such model or revision.
        ModelError: the model is gated or has no safetensors, the hub is out of reach, or the download failed.
    """
    kept = hub.snapshot_in(named.cache, named.revision)
    is_whole = kept is not None and (hub.has_weights(kept) if weights else (kept / _TOKENIZER_NAME).is_file())
    try:
        commit, files = _listing(named, retries=0 if is_whole else 2)
    except TapestryError:
        if kept and is_whole:
            return kept
        raise
    if weights:
        hub.refuse_only_pickles(named.repo, files)
        if CONFIG_NAME not in files or not {WEIGHTS_NAME, INDEX_NAME} & files.keys():
            raise ModelError(
                f"{named.repo} has no {CONFIG_NAME} with {WEIGHTS_NAME}: if it is an adapter or a converted copy, name "
                "the model that it was made from"
            )
    elif not {CONFIG_NAME, _TOKENIZER_NAME} & files.keys():
        raise ModelError(f"{named.repo} has no {_TOKENIZER_NAME}: name the model that it was made from")
    folder = named.cache / "snapshots" / commit
    # Tokenizer and weights come last: without a network, they are the sign of a whole snapshot.
    beside = sorted(filter(_BESIDE_WEIGHTS.fullmatch, files), key=lambda name: name == _TOKENIZER_NAME)
    _fetch(named, folder, [files[name] for name in beside])
    if weights:
        _fetch(named, folder, [files.get(WEIGHTS_NAME) or files[INDEX_NAME]])
        shards = hub.weight_names(folder)
        if missing := [name for name in shards if name not in files]:
            raise ModelError(f"{named.repo} lacks {missing[0]}, which its index names: take another revision or model")
        _fetch(named, folder, [files[name] for name in shards])
    if named.revision != commit:  # noted for times without a network, where the library looks for it too
        ref = named.cache / "refs" / named.revision
        with suppress(OSError, StateError):  # a cache may be read-only
            ref.parent.mkdir(parents=True, exist_ok=True)
            replace_file(ref, [commit.encode()])
    return folder


def _listing(named: HubId, retries: int) -> tuple[str, dict[str, RepoSibling]]:
    """The commit of the revision, and its files by name. `HfApi.model_info` would not wait out a rate limit."""
    url = f"{constants.ENDPOINT}/api/models/{named.repo}/revision/{quote(named.revision, safe='')}?blobs=true"
    ask = partial(http_backoff, max_retries=retries, retry_on_exceptions=(), retry_on_status_codes=429)
    try:
        answer = ask("GET", url, headers=build_hf_headers(), timeout=ANSWER_S)  # it says how long it waits
        with silence_hub_warnings():
            hf_raise_for_status(answer)
            info = ModelInfo(**answer.json())
    except (HTTP_ERROR, OSError) as error:
        raise _refusal(named, error) or _out_of_reach(named) from None
    except (ValueError, KeyError, TypeError):  # another server has answered, such as a hotel's login page
        raise _out_of_reach(named) from None
    if not info.sha or not hub.is_commit(info.sha):
        raise _out_of_reach(named)
    return info.sha, {file.rfilename: file for file in info.siblings or ()}


def _fetch(named: HubId, folder: Path, files: Sequence[RepoSibling]) -> None:
    """Downloads those of the files that the snapshot lacks."""
    try:
        lacking = [file for file in files if not (folder / file.rfilename).is_file()]
        # Another revision may have brought the same content.
        new = [file for file in lacking if not (file.lfs and (named.cache / "blobs" / file.lfs.sha256).exists())]
        needed_bytes = sum(file.size or 0 for file in new)
        free_bytes = shutil.disk_usage(next(path for path in named.cache.parents if path.exists())).free
        if needed_bytes > free_bytes:
            raise _no_room(named, f"{format_size(needed_bytes)} are needed, and {format_size(free_bytes)} free")
        for file in lacking:
            with silence_hub_warnings():
                hf_hub_download(named.repo, file.rfilename, revision=folder.name)
            _verify(named, folder / file.rfilename, file)
    except (HTTP_ERROR, OSError, RuntimeError, errors.XetDownloadError) as error:  # hf_xet raises RuntimeError
        raise _refusal(named, error) or _failure(named, error) from None


def _verify(named: HubId, path: Path, file: RepoSibling) -> None:
    """Compares a large file with the hub's digest, since the library compares only sizes. Removes a damaged one."""
    if file.lfs is None:
        return
    with path.open("rb") as opened:
        if hashlib.file_digest(opened, "sha256").hexdigest() == file.lfs.sha256:
            return
    path.resolve().unlink()
    path.unlink(missing_ok=True)
    raise ModelError(f"{file.rfilename} of {named.repo} arrived damaged, and was removed: run the command again")


@contextmanager
def silence_hub_warnings() -> Generator[None]:
    """Silences the library's warnings, which would stand above our own sentence on the same failure."""
    level = hub_logging.get_verbosity()
    hub_logging.set_verbosity_error()
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        hub_logging.set_verbosity(level)


def _refusal(named: HubId, error: Exception) -> TapestryError | None:
    """The sentence for a request that the hub has turned down; None for other failures."""
    cause = error.__cause__ if isinstance(error, errors.LocalEntryNotFoundError) else error
    if not isinstance(cause, errors.HfHubHTTPError):
        return None
    if isinstance(cause, errors.GatedRepoError):
        return ModelError(
            f"{named.repo} is gated: accept its terms at {constants.ENDPOINT}/{named.repo}, then log in with "
            "`hf auth login` or set HF_TOKEN"
        )
    if isinstance(cause, errors.RevisionNotFoundError):
        return UsageError(f"{named.repo} has no revision {named.revision}: give a branch, tag or commit, or none")
    if cause.response.status_code in (401, 403, 404):  # the hub does not tell missing models from private ones
        typed = named.repo if named.revision == hub.MAIN else f"{named.repo}@{named.revision}"
        return UsageError(
            f"{typed} does not exist as a folder, and Hugging Face gives no such model: check the spelling, or log in "
            "with `hf auth login` if it is private"
        )
    return ModelError(f"Hugging Face answers {cause.response.status_code} for {named.repo}: try again later")


def _out_of_reach(named: HubId) -> ModelError:
    remedy = "unset HF_HUB_OFFLINE" if constants.HF_HUB_OFFLINE else "check the network"
    return ModelError(
        f"{named.repo} is not on this machine, and Hugging Face cannot be reached: {remedy}, or give a folder with "
        "the model"
    )


def _failure(named: HubId, error: Exception) -> ModelError:
    code = error.errno if isinstance(error, OSError) else None
    if code in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(error):
        return _no_room(named, "the disk is full")
    if code in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR):
        return ModelError(f"the cache {named.cache.parent} cannot be written: set HF_HUB_CACHE to another folder")
    return ModelError(f"the download of {named.repo} broke off: run the command again, which keeps the finished files")


def _no_room(named: HubId, why: str) -> ModelError:
    return ModelError(
        f"{named.repo} does not fit into {named.cache.parent} ({why}): make room, or set HF_HUB_CACHE to a folder on "
        "another disk"
    )
