"""The check command."""

import os
import re
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from replikv.cli.client.command import Exit, connect, data_dir_option, exit_code, json_option
from replikv.cli.client.output import write_json
from replikv.cli.escapes import echo
from replikv.errors import ReplikvError, cli_message
from replikv.project.directory import default_data_dir

if TYPE_CHECKING:
    from replikv.cli.checking.examination import Result

__all__ = ["check"]

_EXAMPLES = """\b
Examples:
  replikv check shop.app
  replikv check config.wsgi --file live.yaml --prefix settings/
  replikv export monday.backup --with-ttl | replikv check 'shop:create_app()' --file -"""


@click.command("check", epilog=_EXAMPLES, params=[json_option(), data_dir_option(None)])
@click.argument("module")
@click.option("--file", metavar="FILE", help="Check this file instead of a cluster, or standard input for -.")
@click.option("--allow-unknown", is_flag=True, help="List keys and entries that match no field, but do not fail.")
@click.option("--prefix", default="", metavar="TEXT", help="Prepend this to each of the file's keys.")
@click.option("--format", metavar="NAME", help="The file's format, as for 'replikv import'.")
@click.option("--encoding", metavar="NAME", help="The file's text encoding, as for 'replikv import'.")
@click.option("--no-flatten", is_flag=True, help="Take each nested object in the file for one value.")
@click.pass_context
def check(
    context: click.Context,
    /,
    module: str,
    file: str | None,
    data_dir: Path | None,
    allow_unknown: bool,
    as_json: bool,
    **reading: Any,
) -> Exit:
    """Try the settings classes of new code on the stored values, before you deploy it.

    MODULE is imported from the current directory, as a server would import it, and every object that it binds is
    checked. If a function binds them, name it too, as in 'shop:create_app()'. The exit code is 1 if a class would
    reject or ignore any value.

    The values are those of the running cluster, or of any file that 'replikv import' reads. A file is checked as if it
    were all that is stored, so if a validator needs a secret that is not in the file, provide one through the
    environment. Unless the file is an export, a value that the class would misread, such as 1.000 for an integer, fails
    too.

    The module's clusters are empty and in memory, and run no jobs or callbacks, so it can safely start them. The rest
    of its code runs as usual, and its locks and leaderships exclude no other process. A process that it spawns is
    isolated only if it inherits the environment.

    The output never quotes secrets, credentials, or the value of a key that has no field. If the import fails, the
    error shows the exception's type and location, and only the constant text and field names in its message. The
    messages of replikv, and those about a wrong name such as an unknown argument or module, are shown whole, except for
    the secrets of bound objects, URL passwords, and environment variables that are named like credentials.

    Typed maps, objects that are bound after the import, and job schedules that come from a setting are not checked. It
    is an error if the module binds nothing, or if none of the file's keys is under a bound prefix. A cluster with
    nothing under the prefix passes with "checked 0 values". If you expected more, see whether the new code has changed
    the prefix.
    """
    if not re.fullmatch(r"\w+(\.\w+)*(:\w+(\.\w+)*(\(\))?)?", module) or (
        module.endswith(".py") and os.path.isfile(module)
    ):
        raise click.UsageError("MODULE must be the name of a module, such as shop.app, and not a path", context)
    if file is None and any(reading.values()):
        raise click.UsageError("--prefix, --format, --encoding and --no-flatten need --file", context)
    if file is None and (data_dir := data_dir or default_data_dir()) is None:
        raise click.UsageError(
            "there is no peer to ask for the stored values; pass --data-dir or --file, or set REPLIKV_DATA_DIR", context
        )
    import multiprocessing  # noqa: PLC0415 - other commands must start quickly

    from replikv.cli.checking.examination import examine_file, examine_peer  # noqa: PLC0415 - imports most of replikv

    threads, children = threading.enumerate(), multiprocessing.active_children()
    try:
        if file is not None:
            result = examine_file(module, file, **reading)
        else:
            assert data_dir is not None
            with connect(data_dir.absolute()) as peer:  # the module may change the working directory
                result = examine_peer(module, peer)
    except ReplikvError as exc:
        echo(f"replikv check: {cli_message(exc)}", err=True)
        code = exit_code(exc)
    else:
        code = _report(result, allow_unknown=allow_unknown, as_json=as_json)
    # Python would wait for the module's processes and threads, which expect to run for as long as a server does.
    started = set(multiprocessing.active_children()).difference(children)
    if started or any(not thread.daemon and thread not in threads for thread in threading.enumerate()):
        sys.stdout.flush()
        sys.stderr.flush()
        sys.setswitchinterval(60)  # keeps a pool's thread from replacing its workers
        for child in started:
            child.kill()
        os._exit(code)
    return code


def _report(result: Result, *, allow_unknown: bool, as_json: bool) -> Exit:
    allowed = [each for each in result.problems if allow_unknown and each.is_unknown]
    problems = [each for each in result.problems if not (allow_unknown and each.is_unknown)]
    for warning in result.warnings:
        echo(f"replikv check: warning: {warning}", err=True)
    if as_json:
        rows = {"problems": problems, "allowed": allowed}
        write_json(
            {"checked": result.checked, "prefixes": result.prefixes}
            | {name: [each._asdict() | {"remedy": each.remedy} for each in found] for name, found in rows.items()}
        )
    else:
        for each in allowed:
            echo(f"allowed: {each.reason}")
        for remedy in dict.fromkeys(each.remedy for each in problems):
            for reason in (each.reason for each in problems if each.remedy == remedy):
                echo(reason)
            echo(f"    {remedy}")
        values = f"{_count(result.checked, 'value')} under {', '.join(result.prefixes):.200}"
        echo(f"checked {values}: {_count(len(problems), 'problem') if problems else 'no problems'}")
    return Exit.FAILED if problems else Exit.DONE


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" + ("" if number == 1 else "s")
