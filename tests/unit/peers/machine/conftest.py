"""Isolates these tests from the NVIDIA driver and the container of the machine that runs them."""

from pathlib import Path

import pytest

from tests.simulated_device.nvml import SimulatedNvml


@pytest.fixture
def nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimulatedNvml:
    """A simulated NVML, the library that queries NVIDIA's driver. It is missing until the test calls `show`."""
    simulated = SimulatedNvml(tmp_path)
    for name, value in simulated.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return simulated
