"""The control socket, through which the CLI and monitoring tools on the same host access a running peer."""
