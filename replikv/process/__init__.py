"""Living inside someone else's process: logging, threads, forks, signals and stall detection."""
