"""Slow commands report their progress after a delay, and treat signals like Ctrl+C."""

import io
import signal
import threading

import pytest

from peers.cli.long_work import ProgressReporter, interrupt_on_signals


class WatchedStream(io.StringIO):
    """A stream on which a test can wait for another thread's output."""

    def __init__(self) -> None:
        super().__init__()
        self._flushed = threading.Event()

    def flush(self) -> None:
        self._flushed.set()

    def wait_for_line(self) -> None:
        assert self._flushed.wait(timeout=30)
        self._flushed.clear()


def test_each_slow_step_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    stderr = WatchedStream()
    monkeypatch.setattr("sys.stderr", stderr)

    with ProgressReporter(quiet_s=0.01, every_s=0.01) as reporter:
        reporter.report("verifying round 1 of 2")
        stderr.wait_for_line()
        reporter.report("verifying round 2 of 2")
        stderr.wait_for_line()

    assert stderr.getvalue() == "verifying round 1 of 2\nverifying round 2 of 2\n"


def test_fast_step_is_not_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressReporter() as reporter:
        reporter.report("reading")

    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_ends_like_ctrl_c_and_its_handler_is_restored(number: signal.Signals) -> None:
    original_handler = signal.getsignal(number)

    with pytest.raises(KeyboardInterrupt), interrupt_on_signals():
        signal.raise_signal(number)

    assert signal.getsignal(number) is original_handler


def test_ignored_signal_stays_ignored() -> None:
    """`nohup` starts programs with SIGHUP ignored."""
    original_handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with interrupt_on_signals():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
            signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, original_handler)
