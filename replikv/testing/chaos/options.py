"""Options for a chaos run."""

import dataclasses
import json
import math
from pathlib import Path
from typing import Any

__all__ = ["Options"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """Options for a chaos run. Invalid values raise ValueError."""

    directory: Path
    """The directory for the run's files. It is created if it does not exist, and must be empty if it does."""
    peers: int = 3
    """The number of initial members. Each runs in its own process."""
    seconds: float = 60.0
    """How long to inject faults."""
    seed: int = 1
    """The seed for all random choices: the faults, their timing and duration, and the client operations. The outcome
    also depends on process scheduling, so the same seed may not reproduce a failure."""
    spares: int = 2
    """The number of spare nodes that can join later."""
    clients: int = 3
    """The number of clients per process."""
    keys: int = 4
    """The number of keys of each kind (registers, counters and pairs). With few keys, values change often, which makes
    stale reads easier to detect."""
    pause_s: float = 0.02
    """A client's pause between operations."""
    rest: float | None = None
    """A multiplier for the pauses between faults. By default, each fault category picks 1, 2 or 3 at random. The pauses
    are needed because few operations succeed during faults, and it takes successful operations to reveal a bug."""
    mount: bool = True
    """Whether to mount a separate file system for each disk, if the OS allows it."""
    calm_s: float = 60.0
    """How long the cluster may take to recover after the last fault."""
    check_s: float = 600.0
    """The timeout for each linearizability check."""

    def __post_init__(self) -> None:
        if self.peers < 3:
            raise ValueError(f"a fault-tolerant cluster needs at least three peers, not {self.peers}")
        if not 0 < self.seconds < math.inf or self.clients < 1 or self.keys < 1 or self.spares < 0:
            raise ValueError("a run needs a positive duration and at least one client and one key")
        if not self.pause_s >= 0:
            raise ValueError(f"the pause between two calls must be 0 s or more, not {self.pause_s:g}")

    def save(self) -> None:
        """Write the options to the run's directory."""
        fields = {**dataclasses.asdict(self), "directory": str(self.directory)}
        (self.directory / "options.json").write_text(json.dumps(fields, indent=2) + "\n", "utf-8")

    @classmethod
    def load(cls, directory: Path) -> Options:
        """Read the options of an earlier run. Raise OSError or ValueError if they are unreadable or invalid."""
        fields: dict[str, Any] = json.loads((directory / "options.json").read_text("utf-8"))
        known = {field.name: fields[field.name] for field in dataclasses.fields(cls) if field.name in fields}
        return cls(**{**known, "directory": directory})
