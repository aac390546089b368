"""Support for ``replikv import``: readers for third-party file formats, and writing to a running cluster.

docs/cli.md and ``replikv import --help`` cover the common cases. These are the rare ones.

**Types in YAML.** YAML follows version 1.1, so unquoted ``no`` and ``off`` are False, ``2024-02-29`` is a date, ``010``
is 8 and ``12:30`` is 750, while ``1e3`` is text. A live setting that takes text gets the value as it is written, in any
format. In a setting that is an untyped dict, keys such as ``NO``, ``010`` and ``12:30`` stay text too, while ``true``,
``false``, dates and plain numbers keep their types.

**Atomicity.** The limits of an atomic import are ``Settings.operations_per_command_max`` and ``command_bytes_max``.

**Unchanged values.** A dict counts as changed even if only the order of its entries differs.

**Records of typed maps.** The peer does not know which prefixes have a typed map. A mapping with an integer
``schema-version`` is therefore stored whole if a neighbouring key holds a record, or with ``--prune``, unless its
entries already have keys of their own. If the command has to guess, it prints what it chose. If the file omits the
``schema-version`` of a stored record, the import is refused, because it would split that record.

**Kept keys.** ``--prune`` keeps a field such as ``api_rate_limit``, whose name looks like a credential's, and says so.
Mark the field with ``NOT_SECRET`` to have it pruned. The command also warns if the file omits an optional nested object
that stays switched on, because one of its keys is kept.

**Jobs in an export.** A job takes its state from the file only if it has never run, been paused or had its schedule
changed in the running cluster. An interval job runs as soon as it is declared, so import before you deploy it.

**Temporary settings.** An export without ``--with-ttl`` lacks them. If another setting is valid only together with one
of those, the import fails: remove that setting's line, or export with ``--with-ttl``. A job whose schedule follows a
missing temporary setting catches up on only one missed run.

**Interrupted imports.** Finish the import with the same file. Queue items that were processed in the meantime are
delivered again, and jobs that have changed are skipped. Until then, each imported queue needs room for one extra key.
If a setting was stored without its TTL, the next import refuses it, so delete that key first.

**During a deploy.** While workers of two releases share a host, a file can change the fields of either release. One
import cannot change both a field that only the old release has and one that only the new release has, so set those one
at a time with ``replikv put``.
"""
