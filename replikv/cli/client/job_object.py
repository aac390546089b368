"""Ties the lifetime of child processes to this process on Windows, which has no signals for process groups."""

import ctypes
import struct
import sys
from typing import Final

__all__ = ["kill_descendants_at_exit"]

EXTENDED_LIMIT_INFORMATION: Final = 9

KILL_ON_JOB_CLOSE: Final = struct.pack("2qI2NIN2I6Q4N", 0, 0, 0x2000, *[0] * 16)
"""A JOBOBJECT_EXTENDED_LIMIT_INFORMATION structure in which only the flag JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE is set."""


def kill_descendants_at_exit() -> None:
    """Have Windows kill all future descendants of this process when it exits or is killed. Raises OSError.

    The process joins a job object, which its descendants inherit, and keeps the only handle open until it exits.
    """
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        kernel.CreateJobObjectW.restype = kernel.GetCurrentProcess.restype = ctypes.c_void_p
        job, process = ctypes.c_void_p(kernel.CreateJobObjectW(None, None)), ctypes.c_void_p(kernel.GetCurrentProcess())
        if not (
            job.value
            and kernel.SetInformationJobObject(
                job, EXTENDED_LIMIT_INFORMATION, KILL_ON_JOB_CLOSE, len(KILL_ON_JOB_CLOSE)
            )
            and kernel.AssignProcessToJobObject(job, process)
        ):
            raise ctypes.WinError(ctypes.get_last_error())
