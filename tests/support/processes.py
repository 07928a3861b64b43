"""Waiting for the exit of processes that are not our children."""

import os
import select
import sys

import pytest

_TIMEOUT_S = 60.0


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits; skip without Linux."""
    if sys.platform == "linux":
        return os.pidfd_open(pid)
    pytest.skip("only Linux has process descriptors")


def expect_all_ended(descriptors: list[int]) -> None:
    """Assert that the processes of these pidfds exit, and close the descriptors."""
    for descriptor in descriptors:
        assert select.select([descriptor], [], [], _TIMEOUT_S)[0], "a process was left behind"
        os.close(descriptor)
