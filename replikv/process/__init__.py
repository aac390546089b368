"""Support for running inside the application's process: logging, threads, forks, signals and stall detection."""
