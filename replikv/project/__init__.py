"""The directory in which a project keeps its data by default, and its replacement during a test run."""
