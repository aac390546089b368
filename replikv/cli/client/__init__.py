"""Commands that talk to a running peer through its control socket. They require the ``cli`` extra.

``replikv --help`` lists the commands, and ``docs/cli.md`` lists their exit codes.
"""
