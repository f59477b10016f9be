"""A model that a user names by folder or by Hugging Face id is found, downloaded once, or refused with a remedy.

The hub is a stand-in on loopback, which serves one model under the id `REPO`. A model's *origin* is its id together
with the commit that was downloaded.
"""

import errno
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from peers.models import hub_download
from peers.models.hub import INDEX_NAME, WEIGHTS_NAME, find_cached_snapshot
from peers.models.locate import LocatedModel, resolve
from swarm.errors import ModelError, UsageError
from tests.unit.peers.models.stand_in_hub import COMMIT, REPO, StandInHub, stand_in_hub

ORIGIN = f"{REPO}@{COMMIT}"
SMALL_FILES = (
    "config.json",
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "chat_template.jinja",
    "additional_chat_templates/tools.jinja",
    "preprocessor_config.json",
    "README.md",
    "LICENSE",
    "LICENSE-2.0.txt",
    "Notice.pdf",
    "USE_POLICY.md",
)
"""The files that a run needs besides the weights. They are downloaded first."""
UNWANTED_FILES = ("pytorch_model.bin", "consolidated.safetensors", "onnx/config.json", "model.onnx", "license.py")


@pytest.fixture(autouse=True)
def hub(tmp_path: Path) -> Iterator[StandInHub]:
    with stand_in_hub(tmp_path / "cache") as hub:
        hub.files = {name: name.encode() for name in (*SMALL_FILES, *UNWANTED_FILES, WEIGHTS_NAME)}
        yield hub


def split_weights(hub: StandInHub, *names: str) -> None:
    """Replace the model's one file of weights by these files, and an index that lists them."""
    del hub.files[WEIGHTS_NAME]
    hub.files |= {name: name.encode() for name in names}
    hub.files[INDEX_NAME] = json.dumps({"weight_map": dict(enumerate(names))}).encode()


def test_only_needed_files_are_downloaded_and_only_once(hub: StandInHub, capfd: pytest.CaptureFixture[str]) -> None:
    # Without its weights, the model does not count as cached.
    model = resolve(REPO, weights=False)
    assert model.origin == ORIGIN
    assert sorted(hub.downloaded) == sorted(SMALL_FILES)
    assert find_cached_snapshot(ORIGIN) is None

    # Asking for the whole model, even twice, downloads only the weights.
    hub.downloaded.clear()
    assert resolve(REPO) == model
    assert resolve(ORIGIN) == model
    assert hub.downloaded == [WEIGHTS_NAME]

    # Paths into the cache need no request at all.
    hub.requests = 0
    repository_in_cache = model.folder.parent.parent
    assert find_cached_snapshot(ORIGIN) == model.folder
    assert resolve(model.folder) == model
    assert resolve(repository_in_cache) == model
    assert hub.requests == 0

    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("typed", "revision"),
    [
        (f" {REPO}@v1 ", "v1"),
        (f"hf.co/{REPO}?library=transformers", "main"),
        (f"https://huggingface.co/{REPO}/tree/refs%2Fpr%2F2", "refs/pr/2"),
        (Path(f"https://huggingface.co/{REPO}/blob/v1/config.json"), "v1"),
    ],
)
def test_all_spellings_of_a_model_id_resolve(typed: str | Path, revision: str) -> None:
    model = resolve(typed)

    assert model.origin == ORIGIN
    assert find_cached_snapshot(f"{REPO}@{revision}") == model.folder


def test_shards_are_downloaded_by_their_index(hub: StandInHub) -> None:
    split_weights(hub, "a.safetensors", "b.safetensors")

    model = resolve(REPO)

    assert hub.downloaded[len(SMALL_FILES) :] == [INDEX_NAME, "a.safetensors", "b.safetensors"]
    # With one of them missing, the model no longer counts as cached.
    (model.folder / "b.safetensors").unlink()
    assert find_cached_snapshot(ORIGIN) is None


@pytest.mark.parametrize("name", ["../a.safetensors", "pytorch_model.bin"])
def test_index_cannot_name_other_files(hub: StandInHub, name: str) -> None:
    split_weights(hub, name)

    with pytest.raises(ModelError, match="no list of safetensors"):
        resolve(REPO)


def test_rate_limit_is_waited_out_unless_the_model_is_cached(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_time = Mock()
    monkeypatch.setattr("huggingface_hub.utils._http.time", fake_time)
    hub.rate_limited_requests = 5

    # The first call gives up after four requests, and the second waits out the fifth.
    with pytest.raises(ModelError, match="answers 429"):
        resolve(REPO)
    model = resolve(REPO)
    assert fake_time.sleep.call_count == 3 + 1

    # Now that the model is cached, a rate limit causes no waiting.
    hub.rate_limited_requests = hub.requests + 1
    assert resolve(REPO) == model
    assert fake_time.sleep.call_count == 3 + 1


def test_cached_model_is_used_without_a_network(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    model = resolve(REPO)
    monkeypatch.setattr(hub_download, "LISTING_TIMEOUT_S", 0.05)
    hub.shutdown()  # its port stays open, but nothing answers

    assert resolve(REPO) == model
    assert resolve(ORIGIN) == model

    # A cache that lacks the weights serves only those who do not need them.
    (model.folder / WEIGHTS_NAME).unlink()
    assert resolve(REPO, weights=False) == model
    with pytest.raises(ModelError, match="cannot be reached: check the network"):
        resolve(REPO)


@pytest.mark.parametrize(("typed", "message"), [("maker/tyni", "check the spelling"), (f"{REPO}@v2", "no revision v2")])
def test_mistyped_id_is_refused(typed: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        resolve(typed)


@pytest.mark.parametrize("typed", ["", "model", "./a/b", "/a/b", "a/b/c", "a/b/", "a/b@x/../../y", "x" * 300, __file__])
def test_local_paths_are_never_sent_to_the_hub(hub: StandInHub, typed: str) -> None:
    with pytest.raises(UsageError, match="Hugging Face id"):
        resolve(typed)

    assert find_cached_snapshot(typed) is None
    assert hub.requests == 0


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("gated", "accept its terms"),
        ("busy", "503.*again later"),
        ("portal", "check the network"),  # a login page answers instead of the hub
        ("cut", "broke off: run the command again"),
        ("damaged", "arrived damaged"),
    ],
)
def test_failed_download_can_be_retried(hub: StandInHub, fault: str, message: str) -> None:
    hub.fault = fault
    with pytest.raises(ModelError, match=message):
        resolve(REPO)
    assert find_cached_snapshot(ORIGIN) is None

    hub.fault = ""
    assert (resolve(REPO).folder / WEIGHTS_NAME).read_bytes() == hub.files[WEIGHTS_NAME]


def test_full_disk_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    # The disk fills up during the download.
    monkeypatch.setattr(hub_download, "hf_hub_download", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(ModelError, match=r"the disk is full.*HF_HUB_CACHE"):
        resolve(REPO)

    # The disk is too small from the start.
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    with pytest.raises(ModelError, match=r"are needed.*HF_HUB_CACHE"):
        resolve(REPO)


def test_pickled_weights_are_refused_before_any_download(hub: StandInHub, tmp_path: Path) -> None:
    del hub.files[WEIGHTS_NAME]
    del hub.files["consolidated.safetensors"]
    (tmp_path / "pytorch_model.bin").touch()

    for id_or_folder in (REPO, tmp_path):
        with pytest.raises(ModelError, match=r"only pickled weights.*save_pretrained"):
            resolve(id_or_folder)

    assert not hub.downloaded
    assert resolve(REPO, weights=False).origin == ORIGIN, "its tokenizer can still be used"


def test_a_trainers_folder_gives_its_final_model_or_else_its_newest(tmp_path: Path) -> None:
    """The folder is laid out as the `Trainer` of transformers leaves it."""
    for name in ("checkpoint-900", "checkpoint-1000", "checkpoint-best"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").touch()
    assert resolve(tmp_path) == LocatedModel(tmp_path / "checkpoint-1000", origin="")

    (tmp_path / "config.json").touch()
    assert resolve(tmp_path).folder == tmp_path / "checkpoint-1000", "a config alone is no model"

    (tmp_path / "model.safetensors").touch()
    assert resolve(tmp_path) == LocatedModel(tmp_path, origin="")


def test_cache_lookup_imports_nothing_slow() -> None:
    code = f"import sys, peers.models.hub as hub; hub.find_cached_snapshot('{ORIGIN}'); print(*sys.modules)"

    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert not {"torch", "transformers", "huggingface_hub.hf_api"} & set(imported)
