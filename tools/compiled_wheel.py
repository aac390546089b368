"""Compile the modules listed in pyproject.toml with mypyc to build the compiled wheel (see CONTRIBUTING.md)."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CompiledModules(BuildHookInterface):
    """A build hook that adds each compiled extension module to the wheel, next to its source file.

    The build runs in a temporary directory, because an extension left in the source tree would shadow its source file.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        # These packages are installed only in the build environment for the compiled wheel.
        from mypyc.build import mypycify  # noqa: PLC0415
        from setuptools import Distribution  # noqa: PLC0415

        self._directory = tempfile.TemporaryDirectory()
        built = Path(self._directory.name)
        os.chdir(self.root)  # mypy derives module names from relative paths
        extensions = mypycify(
            # Uncompiled modules may import optional dependencies that are missing from the build environment.
            ["--config-file=", "--follow-imports=silent", f"--cache-dir={built / 'cache'}", *self._modules()],
            target_dir=str(built / "source"),
            group_name="replikv",
            debug_level="0",
        )
        compiler = Distribution({"ext_modules": extensions}).get_command_obj("build_ext")
        compiler.build_lib, compiler.build_temp = str(built / "wheel"), str(built / "objects")
        compiler.ensure_finalized()
        compiler.run()
        for path in (built / "wheel").rglob("*.*"):
            build_data["force_include"][str(path)] = str(path.relative_to(built / "wheel"))
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:  # noqa: ARG002
        if version != "editable":
            self._directory.cleanup()

    def _modules(self) -> list[str]:
        return sorted(self._paths("include") - self._paths("exclude"))

    def _paths(self, option: str) -> set[str]:
        root = Path(self.root)
        return {path.relative_to(root).as_posix() for pattern in self.config[option] for path in root.glob(pattern)}
