"""Settings objects that stay in sync with the map (``cluster.bind``).

docs/live-settings.md is the guide. These are the rare cases that it leaves out.

**Keys.** To switch a union field to a different class, write a dict to the field's own key. If you write to
``discount`` or ``settings.discount`` instead of ``settings/discount``, the CLI and the dashboard store that key, but
warn you.

**An object for each tenant.** Keep the tenants' prefixes outside the prefix of any other bound object. Otherwise, that
object reports a tenant's keys as unknown until you bind the tenant.

**Misread values.** Some values pass validation but do not mean what their author intended. The CLI and the dashboard
refuse all those listed in ``misreadings.py``. A write from your program is refused in only these cases:

- It has the asterisks of a masked secret in place of the secret, as the result of ``model_dump(mode="json")`` does.
- It gives a date as eight digits, such as ``20310305``, which the class would read as a Unix time.
- It gives a time as text without a zone, although the field's value has one.
- It is a JSON list in a string, such as ``'["a", "b"]'``, and the field's validator would split that at the commas.

**Invalid values in the map.** A value escapes validation if its writer runs another release or has not bound the class.
Two concurrent writes can also be valid separately but not together. The field then keeps its last valid value, even in
processes that start later. After a deploy that tightens a bound, that can be an old value, or one whose TTL has
expired. Once the map's history is compacted, new processes can disagree with the others until you correct the value
(``copies.py`` says when).

**Invalid defaults.** Suppose that a class requires ``low <= high``. You raise ``high`` with a TTL, and then raise
``low`` above the default of ``high``. When the TTL expires, ``high`` keeps its raised value, until you lower ``low`` or
put ``high`` again.

**Increments.** An unset field starts from the value that it has in the incrementing process, which may come from its
environment, a parent's key or a hook. The call is refused if the class converts the stored number, as from seconds to
milliseconds, because the field's value is then not one that could be stored.

**Assignments.** A write to a nested object's key, or to one of its fields, can undo the assignments to its other fields
too. Putting a list, dict or set also undoes changes in place, but a default that was modified in place stays modified.
Deleting a key that does not exist is not a write.

**Unknown entries.** If a stored dict has an entry that matches no field, that entry is ignored and reported, and the
rest takes effect. Writing such a dict succeeds only where pydantic or msgspec allows it, as in the items of a list, and
``doctor()`` then shows a notice. There is no notice if a validator uses the entry, for example to accept an old name.

**Hooks and validators.** Changes bypass any checks in a custom pydantic or attrs ``__init__``. ``bind`` warns about the
values that it cannot recompute, but it cannot detect these two patterns:

- A hook overwrites its own input, as in ``self.size = min(self.size, self.limit)``. The size that you passed to the
  constructor is gone, so raising the limit does not bring it back. Store the result under another name.
- One pydantic validator both converts a field, for example by splitting text into a list, and checks it against other
  fields in ``info.data``. If it cannot accept its own output, it runs only while the field has a key in the map, so
  changes to the other fields go unchecked. Move the check to a second validator with ``mode="after"``.

**Large values.** Changing another field does not touch a large value, unless a hook or validator can see both, or the
stored value is invalid.

**History records.** A record never names the wrong author, but it can lack its author or time, for example if the
writer crashed or the change was a lease expiring.

**Masking in error messages.** A declared secret is masked even if it is a common word, although one of up to three
characters is masked only where it is a whole word. It is recognized under nested Python, JSON, shell, SQL, URL and HTML
escaping, but not once it is encoded as Base64 or changed in any other way. Its start or end is masked from twelve
characters, or from four next to an ellipsis, as when pydantic abbreviates its input. Errors are also searched for an
object's original secrets, stored ones that its class rejects, and the last 64 that the map has replaced in each field,
however often the application itself modifies the object. A wrapper whose ``get_secret_value()`` raises counts as empty
until it succeeds. These texts are not masked, because they rarely reveal anything:

- A URL's scheme, the host of a credential's URL, and the keys of a dict such as ``dict[str, SecretStr]``. A long run of
  random letters and digits in such a host or key is still masked, but a UUID is not.
- A credential of up to three characters.
- Plain words in a field whose name only resembles a credential's, such as ``API_V1_STR`` or ``SMTP_AUTH_STRATEGY``.
- The password of a URL that is not a setting, unless the message has the complete form ``://user:password@host``.
"""
