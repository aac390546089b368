"""Creates a file that only its owner and the system's administrators can read."""

import os
import sys
from pathlib import Path

from replikv.storage.ownership import open_file

__all__ = ["write_private_file"]


def write_private_file(path: Path, data: bytes) -> None:
    """Create a file, which must not exist. Raise OSError, and write nothing, if others would be able to read it."""
    descriptor, is_private = _create(path)
    with open(descriptor, "wb") as file:
        if not is_private:
            raise OSError("this file system cannot keep a file private; move the data directory to one that can")
        file.write(data)


if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    _ACCESS_LIST = "D:P(A;;FA;;;OW)(A;;FA;;;SY)(A;;FA;;;BA)"
    """Full access for the owner, the system and administrators. Nothing is inherited from the directory."""

    _GENERIC_WRITE, _CREATE_NEW, _FILE_PERSISTENT_ACLS = 0x40000000, 1, 8

    class _SecurityAttributes(ctypes.Structure):
        _fields_ = (("length", wintypes.DWORD), ("descriptor", wintypes.LPVOID), ("inherit", wintypes.BOOL))

    def _create(path: Path) -> tuple[int, bool]:
        # Windows ignores the mode. Setting the ACL afterwards would not affect anyone who has already opened the file.
        kernel, security = (ctypes.WinDLL(name, use_last_error=True) for name in ("kernel32", "advapi32"))
        acl, flags = wintypes.LPVOID(), wintypes.DWORD()
        if not security.ConvertStringSecurityDescriptorToSecurityDescriptorW(_ACCESS_LIST, 1, ctypes.byref(acl), None):
            raise ctypes.WinError(ctypes.get_last_error())
        try:
            attributes = ctypes.byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), acl, False))
            kernel.CreateFileW.restype = ctypes.c_ssize_t
            handle = kernel.CreateFileW(str(path), wintypes.DWORD(_GENERIC_WRITE), 0, attributes, _CREATE_NEW, 0, None)
            if handle == -1:
                raise ctypes.WinError(ctypes.get_last_error())
        finally:
            kernel.LocalFree(acl)
        kernel.GetVolumeInformationByHandleW(wintypes.HANDLE(handle), None, 0, None, None, ctypes.byref(flags), None, 0)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT), bool(flags.value & _FILE_PERSISTENT_ACLS)

else:

    def _create(path: Path) -> tuple[int, bool]:
        descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        return descriptor, not os.fstat(descriptor).st_mode & 0o077
