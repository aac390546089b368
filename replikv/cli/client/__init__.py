"""The commands that talk to a running peer through its control socket. They need the extra ``cli``.

``docs/shell.md`` lists the commands and their exit codes.
"""
