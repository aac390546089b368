"""The entry point for running the CLI as ``python -m replikv``."""

import sys

from replikv.cli import main

if __name__ == "__main__":
    sys.exit(main())
