"""Commands that talk to a running peer through its control socket. They require the ``cli`` extra.

``docs/cli.md`` lists the commands and their exit codes.
"""
