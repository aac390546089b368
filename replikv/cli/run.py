"""The ``replikv run`` command, which runs a standalone peer and can serve etcd clients."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import ssl
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from replikv.cli.recover import parse_members
from replikv.cluster.cluster import Cluster
from replikv.errors import ConfigurationError
from replikv.process.signals import stop_on_signal
from replikv.settings import Settings
from replikv.storage.meta import META_NAME

if TYPE_CHECKING:
    from replikv.cli.recover import Commands
    from replikv.etcd import EtcdGateway

__all__ = ["add_run"]

FIRST_NODE_ID: Final = "a"
"""The default node id in a single-member cluster."""

DESCRIPTION: Final = """\
Run a peer until SIGTERM or Ctrl-C. With --etcd, the peer also serves etcd clients.

A single-member cluster only needs --data-dir. To bootstrap several members, start each with the same --members. To add
a member later, start it with --node-id, --address and --join. The data directory remembers these arguments for the next
start, but not the others. Peers read their shared secret from the REPLIKV_SECRET environment variable.

--config reads arguments from a TOML file. Arguments on the command line override those in the file:

  data-dir = "/var/lib/replikv"
  etcd = "127.0.0.1:2379"
  members = { a = "10.0.0.1:7001", b = "10.0.0.2:7001", c = "10.0.0.3:7001" }
  set = { history_revisions = 100000 }

Users can only be defined in the file. If there are any, etcd clients must log in with a name and password:

  [users]
  patroni = { password = "...", write = ["/service/"], read = ["config/"] }
"""


def add_run(commands: Commands) -> None:
    """Register the ``run`` subcommand."""
    parser = commands.add_parser(
        "run",
        help="run a standalone peer that can serve etcd clients",
        description=DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--data-dir", type=Path, metavar="DIR", help="the peer's data directory (required)")
    parser.add_argument("--config", type=Path, metavar="FILE", help="read arguments from this TOML file")
    parser.add_argument("--etcd", metavar="HOST:PORT", help="serve etcd clients at this address")
    parser.add_argument(
        "--json",
        nargs="+",
        action="extend",
        metavar="PREFIX",
        help="key prefixes under which etcd clients read and write values as JSON; must be the same on every peer",
    )
    parser.add_argument(
        "--etcd-cert", type=Path, metavar="FILE", help="serve etcd clients over TLS with this certificate"
    )
    parser.add_argument(
        "--etcd-key", type=Path, metavar="FILE", help="the certificate's private key, if it is in a separate file"
    )
    parser.add_argument(
        "--etcd-client-ca", type=Path, metavar="FILE", help="require client certificates signed by this CA"
    )
    parser.add_argument(
        "--etcd-hosts",
        nargs="+",
        action="extend",
        metavar="NAME",
        help="additional host names that the JSON API accepts",
    )
    parser.add_argument(
        "--etcd-token-ttl-s", type=float, metavar="SECONDS", help="how long an idle user stays logged in (default: 300)"
    )
    parser.add_argument(
        "--node-id", metavar="ID", help=f"the peer's node id (default: {FIRST_NODE_ID!r} in a single-member cluster)"
    )
    parser.add_argument("--address", metavar="HOST:PORT", help="the address that other members dial")
    parser.add_argument("--listen", metavar="HOST:PORT", help="the address to bind, if different from --address")
    parser.add_argument(
        "--members", nargs="+", action="extend", metavar="ID=ADDRESS", help="the initial voters, including this peer"
    )
    parser.add_argument(
        "--join", nargs="+", action="extend", metavar="ADDRESS", help="member addresses of a running cluster to join"
    )
    parser.add_argument(
        "--set",
        nargs="+",
        action="extend",
        metavar="NAME=VALUE",
        help="settings, e.g. history_revisions=100000; must be the same on every peer",
    )
    parser.set_defaults(run=functools.partial(_run_configured, parser), users=None)


def _run_configured(parser: argparse.ArgumentParser, options: argparse.Namespace) -> int:
    """Run the peer, reading any arguments missing from the command line from the config file."""
    if options.config is not None:
        known = sorted(vars(options).keys() - {"command", "config", "run"})
        config = _read(options.config)
        options.users = config.pop("users", None)
        from_file = parser.parse_args(_config_args(options.config, config, known))
        for name in known:
            if getattr(options, name) is None:
                setattr(options, name, getattr(from_file, name))
    if options.data_dir is None:
        parser.error("the following arguments are required: --data-dir")
    return run_peer(options)


def _read(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text("utf-8-sig"))
    except OSError as exc:
        raise ConfigurationError(f"cannot read {file}: {exc.strerror}") from exc
    except ValueError as exc:  # invalid UTF-8 or invalid TOML
        raise ConfigurationError(f"{file} is not valid TOML: {exc}") from exc


def _config_args(file: Path, config: Mapping[str, Any], known: Sequence[str]) -> list[str]:
    """Convert a config file's entries to command-line arguments. Raise ConfigurationError for an unknown entry."""
    args = []
    for name, value in config.items():
        if name.replace("-", "_") not in known:
            names = ", ".join(known).replace("_", "-")
            raise ConfigurationError(f"{file}: unknown argument {name!r}; choose from {names}")
        values = [f"{key}={_text(each)}" for key, each in value.items()] if isinstance(value, dict) else value
        option = name.replace("_", "-")
        args += [f"--{option}={_text(each)}" for each in (values if isinstance(values, list) else [values])]
    return args


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def run_peer(options: argparse.Namespace) -> int:
    """Run the peer until it is stopped by a signal, and return the exit code. Raise ReplikvError on failure."""
    node_id = options.node_id
    alone = not options.members and not options.join
    if node_id is None and alone and not (options.data_dir / META_NAME).exists():
        node_id = FIRST_NODE_ID
    cluster = Cluster(
        node_id,
        members=_members(options.members) if options.members else None,
        address=options.address,
        listen=options.listen,
        join=[address for arg in options.join or () for address in arg.split(",")],
        data_dir=options.data_dir,
        settings=_settings(options.set or ()),
    )
    trio.run(_run, cluster, _gateway(cluster, options) if options.etcd else None)
    return 0


async def _run(cluster: Cluster, gateway: EtcdGateway | None) -> None:
    with stop_on_signal():
        async with cluster, gateway or contextlib.nullcontext():
            await cluster.wait_leader()  # the peer logs what it is waiting for
            serves = f"is serving etcd clients at {gateway.address}" if gateway else "is running"
            print(f"{cluster.status().node_id} {serves}", flush=True)
            await trio.sleep_forever()


def _members(args: list[str]) -> dict[str, str]:
    members = parse_members(args)
    addresses = {name: address for name, address in members.items() if address}
    if missing := members.keys() - addresses.keys():
        raise ConfigurationError(f"--members has no address for {min(missing)!r}: write {min(missing)}=HOST:PORT")
    return addresses


def _settings(args: Iterable[str]) -> Settings:
    defaults = dataclasses.asdict(Settings())
    chosen: dict[str, Any] = {}
    for arg in args:
        name, _, text = arg.partition("=")
        if name not in defaults:
            raise ConfigurationError(f"--set {arg}: unknown setting {name!r}")
        kind = type(defaults[name])
        try:
            chosen[name] = {"true": True, "false": False}[text.lower()] if kind is bool else kind(text)
        except (KeyError, ValueError) as exc:
            raise ConfigurationError(f"--set {arg}: the value must be of type {kind.__name__}") from exc
    return Settings(**chosen)


def _gateway(cluster: Cluster, options: argparse.Namespace) -> EtcdGateway:
    try:
        from replikv.etcd import EtcdGateway  # noqa: PLC0415 - its dependency is optional
    except ImportError as exc:
        raise ConfigurationError(str(exc)) from exc
    given = {
        "json": options.json,
        "users": options.users,
        "hosts": options.etcd_hosts,
        "token_ttl_s": options.etcd_token_ttl_s,
    }
    tls = _tls(options.etcd_cert, options.etcd_key, options.etcd_client_ca)
    return EtcdGateway(
        cluster, options.etcd, tls=tls, **{name: value for name, value in given.items() if value is not None}
    )


def _tls(certificate: Path | None, key: Path | None, authority: Path | None) -> ssl.SSLContext | None:
    if certificate is None:
        if key or authority:
            raise ConfigurationError("--etcd-key and --etcd-client-ca need --etcd-cert, the gateway's own certificate")
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key, password="")  # never prompt for a password
    except OSError as exc:
        raise ConfigurationError(
            f"cannot load the certificate {certificate} with the key {key or certificate}: {exc}"
        ) from exc
    if authority is not None:
        try:
            context.load_verify_locations(authority)
        except OSError as exc:
            raise ConfigurationError(f"cannot load the CA certificate {authority}: {exc}") from exc
        context.verify_mode = ssl.CERT_REQUIRED
    return context
