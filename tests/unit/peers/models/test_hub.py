"""A MODEL is found by folder or by id, downloaded once, and every failure names its remedy."""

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
SMALL = (
    *("config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"),
    *("additional_chat_templates/tools.jinja", "preprocessor_config.json", "README.md"),
    *("LICENSE", "LICENSE-2.0.txt", "Notice.pdf", "USE_POLICY.md"),
)
UNWANTED = ("pytorch_model.bin", "consolidated.safetensors", "onnx/config.json", "model.onnx", "license.py")


@pytest.fixture(autouse=True)
def hub(tmp_path: Path) -> Iterator[StandInHub]:
    with stand_in_hub(tmp_path / "cache") as hub:
        hub.files = {name: name.encode() for name in (*SMALL, *UNWANTED, WEIGHTS_NAME)}
        yield hub


def in_shards(hub: StandInHub, *names: str) -> None:
    del hub.files[WEIGHTS_NAME]
    hub.files |= {name: name.encode() for name in names}
    hub.files[INDEX_NAME] = json.dumps({"weight_map": dict(enumerate(names))}).encode()


def test_only_needed_files_are_downloaded_and_only_once(hub: StandInHub, capfd: pytest.CaptureFixture[str]) -> None:
    found = resolve(REPO, weights=False)
    assert sorted(hub.downloaded) == sorted(SMALL)
    assert find_cached_snapshot(ORIGIN) is None
    assert resolve(REPO) == resolve(ORIGIN) == found == LocatedModel(found.folder, ORIGIN)
    assert hub.downloaded[len(SMALL) :] == [WEIGHTS_NAME]
    hub.requests = 0
    assert find_cached_snapshot(ORIGIN) == found.folder
    assert resolve(found.folder) == resolve(found.folder.parent.parent) == found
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
    found = resolve(typed)
    assert found.origin == ORIGIN
    assert find_cached_snapshot(f"{REPO}@{revision}") == found.folder


def test_shards_are_downloaded_by_their_index(hub: StandInHub) -> None:
    in_shards(hub, "a.safetensors", "b.safetensors")
    folder = resolve(REPO).folder
    assert hub.downloaded[len(SMALL) :] == [INDEX_NAME, "a.safetensors", "b.safetensors"]
    (folder / "b.safetensors").unlink()
    assert find_cached_snapshot(ORIGIN) is None


@pytest.mark.parametrize("name", ["../a.safetensors", "pytorch_model.bin"])
def test_index_cannot_name_other_files(hub: StandInHub, name: str) -> None:
    in_shards(hub, name)
    with pytest.raises(ModelError, match="no list of safetensors"):
        resolve(REPO)


def test_rate_limit_is_waited_out_unless_the_model_is_cached(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.utils._http.time", clock := Mock())
    hub.rate_limited_requests = 5
    with pytest.raises(ModelError, match="answers 429"):
        resolve(REPO)
    found = resolve(REPO)
    hub.rate_limited_requests = hub.requests + 1
    assert resolve(REPO) == found
    assert clock.sleep.call_count == 4


def test_cached_model_is_used_without_a_network(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    found = resolve(REPO)
    monkeypatch.setattr(hub_download, "LISTING_TIMEOUT_S", 0.05)
    hub.shutdown()  # its port stays open, and silent
    assert resolve(REPO) == resolve(ORIGIN) == found
    (found.folder / WEIGHTS_NAME).unlink()
    assert resolve(REPO, weights=False) == found
    with pytest.raises(ModelError, match="cannot be reached: check the network"):
        resolve(REPO)


@pytest.mark.parametrize(("typed", "said"), [("maker/tyni", "check the spelling"), (f"{REPO}@v2", "no revision v2")])
def test_mistyped_id_is_refused(typed: str, said: str) -> None:
    with pytest.raises(UsageError, match=said):
        resolve(typed)


@pytest.mark.parametrize("typed", ["", "model", "./a/b", "/a/b", "a/b/c", "a/b/", "a/b@x/../../y", "x" * 300, __file__])
def test_local_paths_are_never_sent_to_the_hub(hub: StandInHub, typed: str) -> None:
    with pytest.raises(UsageError, match="Hugging Face id"):
        resolve(typed)
    assert find_cached_snapshot(typed) is None
    assert hub.requests == 0


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("gated", "accept its terms"),
        ("busy", "503.*again later"),
        ("portal", "check the network"),
        ("cut", "broke off: run the command again"),
        ("damaged", "arrived damaged"),
    ],
)
def test_failed_download_can_be_retried(hub: StandInHub, fault: str, said: str) -> None:
    hub.fault = fault
    with pytest.raises(ModelError, match=said):
        resolve(REPO)
    assert find_cached_snapshot(ORIGIN) is None
    hub.fault = ""
    assert (resolve(REPO).folder / WEIGHTS_NAME).read_bytes() == hub.files[WEIGHTS_NAME]


def test_full_disk_is_reported_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_download, "hf_hub_download", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(ModelError, match=r"the disk is full.*HF_HUB_CACHE"):
        resolve(REPO)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    with pytest.raises(ModelError, match=r"are needed.*HF_HUB_CACHE"):
        resolve(REPO)


def test_pickled_weights_are_refused_before_any_download(hub: StandInHub, tmp_path: Path) -> None:
    del hub.files[WEIGHTS_NAME], hub.files["consolidated.safetensors"]
    (tmp_path / "pytorch_model.bin").touch()
    for model in (REPO, tmp_path):
        with pytest.raises(ModelError, match=r"only pickled weights.*save_pretrained"):
            resolve(model)
    assert not hub.downloaded
    assert resolve(REPO, weights=False).origin == ORIGIN


def test_a_trainers_folder_gives_its_final_model_or_else_its_newest(tmp_path: Path) -> None:
    for name in ("checkpoint-900", "checkpoint-1000", "checkpoint-best"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").touch()
    assert resolve(tmp_path) == LocatedModel(tmp_path / "checkpoint-1000", "")
    (tmp_path / "config.json").touch()
    assert resolve(tmp_path).folder == tmp_path / "checkpoint-1000", "a config alone is no model"
    (tmp_path / "model.safetensors").touch()
    assert resolve(tmp_path) == LocatedModel(tmp_path, "")


def test_cache_lookup_imports_nothing_slow() -> None:
    code = f"import sys, peers.models.hub as hub; hub.find_cached_snapshot('{ORIGIN}'); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"torch", "transformers", "huggingface_hub.hf_api"} & set(loaded)
