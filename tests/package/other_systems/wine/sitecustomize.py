"""Adds Python 3.15's built-ins and TypedDict to Python 3.14, and works around two gaps in Wine 8.

``.ci/wine-python`` installs this file. The gaps are:

- When trio starts, it compares the results of two socket ioctls to detect layered service providers. Wine implements
  only one of them, and has no such providers.
- ``os.getppid`` calls ``PssCaptureSnapshot``, which Wine lacks, so the process aborts.
"""

import builtins
import importlib.machinery
import os
import sys
import typing

import typing_extensions
from new_builtins import frozendict, sentinel  # noqa: A004


class Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        base_handle = module._get_underlying_socket
        module._get_underlying_socket = lambda sock, which=None: base_handle(sock)


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "trio._core._io_windows":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = Loader(name, spec.origin)
        return spec


def getppid():
    import ctypes  # noqa: PLC0415  # most processes never need it

    information = (ctypes.c_size_t * 6)()  # PROCESS_BASIC_INFORMATION, whose last field is the parent's ID
    query, this_process = ctypes.WinDLL("ntdll").NtQueryInformationProcess, ctypes.c_void_p(-1)
    if status := query(this_process, 0, information, ctypes.sizeof(information), None):
        raise OSError(f"NtQueryInformationProcess failed with status {status}")
    return information[5]


builtins.frozendict = frozendict
builtins.sentinel = sentinel
for name in ("NoExtraItems", "TypedDict", "is_typeddict"):
    setattr(typing, name, getattr(typing_extensions, name))
sys.meta_path.insert(0, Finder)
os.getppid = getppid
