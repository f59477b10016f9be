"""Starting a program on Windows. A stand-in for its kernel32.dll records the calls."""

from unittest.mock import Mock

from swarm.sandbox.unconfined import opt_out_of_power_throttling


def test_a_program_is_not_left_to_the_efficiency_cores() -> None:
    kernel32 = Mock(**{"OpenProcess.return_value": 2**40})

    opt_out_of_power_throttling(kernel32, pid=7)

    handle, information_class, state, size_bytes = kernel32.SetProcessInformation.call_args.args
    assert kernel32.OpenProcess.call_args.args[-1] == 7
    assert (handle.value, information_class, size_bytes) == (2**40, 4, 12)
    assert list(state) == [1, 1, 0], "the throttling of its speed is controlled, and off"
    kernel32.CloseHandle.assert_called_once_with(handle)


def test_a_program_that_has_ended_is_left_alone() -> None:
    kernel32 = Mock(**{"OpenProcess.return_value": None})

    opt_out_of_power_throttling(kernel32, pid=7)

    kernel32.SetProcessInformation.assert_not_called()
