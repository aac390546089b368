"""``replikv import`` turns files from other programs into the expected keys, or explains why it cannot."""

import contextlib
import datetime
import io
import json
import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from replikv import Cluster, Settings
from replikv.cli import main
from replikv.cli.importing.files import ReadOptions, check_complete, read_file
from replikv.errors import EncodingError, ReplikvError
from replikv.machine.values import decode_value

MIB = 1 << 20
DUMPS = Path(__file__).parent / "dumps"

JSON = '{\n  "db": {"host": "a", "port": 5},\n  "on": [true, null],\n  "motd": "Grüße",\n  "empty": {}\n}\n'
YAML = "# ours\ndb:\n  host: a\n  port: 5\non: [true, null]\nmotd: Grüße\nempty: {}\n"
TOML = 'motd = "Grüße"\nempty = {}\non = [true, 1]\n[db]\nhost = "a"\nport = 5\n'
ENV = "# ours\nexport URL=http://a/?b=c\nMOTD=\"Grüße, $USER\\n\"\nQUOTED='a # b'\nPLAIN=a b # c\nEMPTY=\n"
EXPORT = '{"format": "replikv-export", "format-version": 1}\n{"key": "motd", "value": "Grüße"}\n'

TREE = {"db/host": "a", "db/port": 5, "on": [True, None], "motd": "Grüße", "empty": {}}
VARIABLES = {"URL": "http://a/?b=c", "MOTD": "Grüße, $USER\n", "QUOTED": "a # b", "PLAIN": "a b", "EMPTY": ""}
FILES = {
    "a.json": (JSON, TREE),
    "a.yaml": (YAML, TREE),
    "a.toml": (TOML, TREE | {"on": [True, 1]}),
    ".env.local": (
        ENV,
        {"URL": "http://a/?b=c", "MOTD": "Grüße, $USER\n", "QUOTED": "a # b", "PLAIN": "a b", "EMPTY": ""},
    ),
    "map.jsonl": (EXPORT, {"motd": "Grüße"}),
}


def read(data: str | bytes, name: str = "-", **how: object) -> dict[str, object]:
    """The map that an import of this file makes."""
    file = io.BytesIO(data if isinstance(data, bytes) else data.encode())
    items, _ = read_file(file, name, ReadOptions(**({"key_bytes_max": 100, "value_bytes_max": MIB} | how)))
    return {key: decode_value(value) for key, value in items.items()}


@pytest.mark.parametrize("option", [None, "utf-8"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("name", FILES)
def test_a_byte_order_mark_and_crlf_do_not_affect_the_result(name: str, end: str, mark: str, option: str) -> None:
    text, expected = FILES[name]
    assert expected == read(mark + text.replace("\n", end), name, encoding=option)


@pytest.mark.parametrize("name", ["a.json", "a.yaml", "a.toml", ".env.local"])
def test_a_carriage_return_alone_ends_a_line(name: str) -> None:
    text, expected = FILES[name]
    assert expected == read(text.replace("\n", "\r"), name)


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("name", FILES)
def test_other_encodings_need_the_option_unless_the_parser_decodes_them(name: str, encoding: str) -> None:
    """The file is ASCII where it can be, because its UTF-16 is then also valid UTF-8."""
    text, expected = FILES[name]
    assert expected == read(text.replace("\n", "\r\n").encode(encoding), name, encoding=encoding)
    if (name == "a.json" and encoding != "cp1252") or (name, encoding) == ("a.yaml", "utf-16"):
        assert expected == read(text.encode(encoding), name)
        return
    data = text.encode(encoding) if encoding == "cp1252" else text.replace("üß", "uess").encode(encoding)
    for option in None, "utf-8":
        with pytest.raises(EncodingError, match=r"^line \d: .*; save the file as UTF-8, or .* --encoding"):
            read(data, name, encoding=option)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_the_format_is_detected_in_any_encoding(encoding: str) -> None:
    """An export of an empty map is also a JSON object, whose names must not become keys."""
    assert TREE == read(JSON.encode(encoding))
    assert TREE == read(f"---\n{YAML}".encode(encoding), encoding=encoding)
    header = EXPORT.splitlines()[0].encode(encoding)
    assert {} == read(header, "a.json", encoding=encoding)
    with contextlib.suppress(EncodingError):
        assert {} == read(header, "a.json")


@pytest.mark.parametrize("name", FILES)
def test_a_decoding_error_gives_the_line_but_not_its_contents(name: str) -> None:
    text, _ = FILES[name]
    line = text.count("\n", 0, text.index("ü")) + 1
    with pytest.raises(EncodingError, match=f"^line {line}: ") as caught:
        read(text.encode("cp1252"), name)
    assert [] == [part for part in ("Gr", "ü", "fc") if part in str(caught.value)]


@pytest.mark.parametrize(("name", "first", "second"), [(".env", "A=1", "B=2"), ("a.yaml", "a: 1", "b: 2")])
def test_the_byte_order_mark_of_an_appended_file_does_not_become_part_of_a_key(name, first, second) -> None:
    with pytest.raises(EncodingError, match=r"^line 2: "):
        read(f"\ufeff{first}\n\ufeff{second}\n", name)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_stray_byte_order_mark_does_not_count_as_indentation(encoding) -> None:
    with pytest.raises(EncodingError, match=r"line 2: .* stray byte-order mark"):
        read("overrides:\n\ufeffdiscount: 5\n".encode(encoding), "joined.yaml")
    assert {"a": 1, "b": 2} == read("a: 1\n\ufeff# the second file\nb: 2\n".encode(encoding), "joined.yaml")


def test_a_control_character_in_yaml_is_named() -> None:
    with pytest.raises(EncodingError, match=r"line 2: .* delete the character '\\x1b'"):
        read("a: 1\nb: \x1b\n", "pasted.yaml")


def test_json_is_not_mistaken_for_an_export_by_dropping_characters() -> None:
    assert {"key": 1, "valueé": 2} == read('{"key": 1, "valueé": 2}')


def test_an_unknown_or_contradicted_encoding_is_rejected() -> None:
    with pytest.raises(ReplikvError, match="unknown text encoding 'ansi-x'"):
        read(YAML, "a.yaml", encoding="ansi-x")
    with pytest.raises(EncodingError, match="UTF-8 byte-order mark; omit --encoding"):
        read("\ufeffA=1", ".env", encoding="cp1252")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_yaml_comment_does_not_count_as_an_empty_mapping(encoding: str) -> None:
    """``--prune`` would delete every key. In UTF-16, this comment contains the byte of a newline."""
    options = ReadOptions(key_bytes_max=100, value_bytes_max=100)
    check_complete(read_file(io.BytesIO("{}".encode(encoding)), "a.yaml", options)[0], 0)
    with pytest.raises(EncodingError, match="the file has no keys"):
        check_complete(read_file(io.BytesIO("# 上: {}".encode(encoding)), "a.yaml", options)[0], 0)


def test_etcdctl_and_consul_dumps_can_be_imported() -> None:
    """Text values become strings, other values stay bytes, and keys with a lease are skipped."""
    expected = {"empty": "", "flags/dark-mode": "true", "flags/limit": "250", "motd": "Grüße", "raw": b"\xff\x00\x01"}
    assert expected | {"users/ann": '{"name": "Ann"}'} == read((DUMPS / "etcdctl.json").read_bytes())
    assert expected == read((DUMPS / "consul.json").read_bytes())
    assert {} == read('{"header":{"cluster_id":1,"member_id":1,"revision":1,"raft_term":2}}')
    assert {"a": "b"} == read('[{"LockIndex": 0, "Key": "a", "Flags": 0, "Value": "Yg=="}]')
    assert {"header/cluster_id": 1} == read('{"header": {"cluster_id": 1}}', format="json")


@pytest.mark.parametrize(
    "text",
    [
        '[{"key": "a", "value": "aGVsbG8="}, {"key": "b", "value": ""}]',
        '[{"Key": "a", "Value": "aGVs\\nbG8="}, {"Key": "b", "Value": null}]',
        '[{"key": "a", "value": "aGVsbG8="}, {"key": "b"}, {"key": "folder/"}]',
    ],
)
def test_a_list_of_pairs_that_could_be_for_consul_needs_a_format(text):
    with pytest.raises(EncodingError, match=r"add --format consul .* or --format json"):
        read(text)
    assert {"a": "hello", "b": ""} == read(text, format="consul")


def test_a_list_of_pairs_is_only_decoded_if_it_is_certainly_for_consul():
    assert {"a": "aGk="} == read('[{"key": "a", "value": "aGk="}]', format="json")
    assert {"a": "aGk=", "b": "hi!"} == read('[{"key": "a", "value": "aGk="}, {"key": "b", "value": "hi!"}]')
    assert {"a": "aGk=", "b": 0} == read('[{"key": "a", "value": "aGk="}, {"key": "b", "value": 0}]')
    assert {"a": "", "b/": None} == read('[{"key": "a", "value": ""}, {"key": "b/", "value": null}]')
    assert {"a": "hi", "b/": "hi"} == read(
        '[{"key": "a", "value": "aGk=", "flags": 0}, {"key": "b/", "value": "aGk="}]'
    )
    for text in '[{"key": "a", "vlaue": "aGk="}]', '[{"key": "a", "value": 0}]':
        with pytest.raises(EncodingError, match=r'"value"|invalid base64'):
            read(text, format="consul")


def test_nested_objects_are_flattened_into_keys() -> None:
    """With ``flatten=False``, they stay in the value. A prefix is prepended to each key."""
    assert {"a/b/c": 1, "a/d": 2} == read('{"a": {"b": {"c": 1}, "d": 2}}')
    for text, name in (('{"a": {"b": 1}}', ""), ("a: {b: 1}", "a.yml"), ("a.b = 1", "a.toml")):
        assert {"a": {"b": 1}} == read(text, name, flatten=False)
        assert {"app/a/b": 1} == read(text, name, prefix="app/")
    assert {"a": 1, "b": {"c": 2}} == read('[{"key": "a", "value": 1}, {"key": "b", "value": {"c": 2}}]')


def test_yaml_values_have_the_types_of_yaml_1_1() -> None:
    """Mapping keys remain text, and merge keys (``<<``) are applied."""
    text = "a: no\nb: 1e3\nc: 2024-02-29\nd: 'no'\nno: 1\n2: &two {x: 1, y: 2}\ne: {<<: *two, y: 3}\nf: *two\n"
    expected = {"a": False, "b": "1e3", "c": datetime.date(2024, 2, 29), "d": "no", "no": 1, "2/x": 1, "2/y": 2}
    assert expected | {"e/x": 1, "e/y": 3, "f/x": 1, "f/y": 2} == read(text, "a.yaml")


BOMB = "a0: &a0 {a: 1, b: 1}\n" + "".join(f"a{n}: &a{n} {{a: *a{n - 1}, b: *a{n - 1}}}\n" for n in range(1, 40))


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("a.json", "", "the file is empty"),
        ("a.json", '{\n"a": 1,\n"a": 2}', "line 3: the name 'a' occurs twice"),
        ("a.json", '{"a": {"b": 1},\n"c": [{}, {"b": 1}],\n"a/b": 2}', "line 3: the key 'a/b': it occurs twice"),
        ("a.json", '{\n"a": "NaN",\n"b": NaN}', "line 3: JSON does not support NaN"),
        ("a.json", '{\n"a": 1e999}', "line 2: 1e999 is too large for a float"),
        ("a.json", '{\n"a": ' + "1" * 5000 + "}", "line 2: a number has more than 4000 digits"),
        ("a.json", '{\n"a": 1,\n}', "line 2: invalid JSON: trailing comma before the closing bracket"),
        ("a.json", '{\n// ours\n"a": 1}', "line 2: invalid JSON: comments are not allowed"),
        ("a.json", "```json\n{}", "line 1: invalid JSON: .*delete the lines with ```"),
        ("a.json", "{\n“a”: 1}", "line 2: invalid JSON: .*typographic quotes"),
        ("a.json", "[" * 99999, "the data is nested too deeply"),
        ("a.json", "3", "line 1: expected an object"),
        ("a.json", '[{"key": "a", "value": 1},\n{"key": "a"}]', "line 2: each array element must have the form"),
        ("a.json", '{"a": 1,\n"' + "b" * 101 + '": 1}', "line 2: the key 'bbb.*the limit is 100"),
        ("a.json", '{"a": 1,\n"b": "' + "b" * MIB + '"}', "line 2: the key 'b': the value is larger than 1048576"),
        ("", EXPORT.replace("\n", "\r"), "line 1: invalid JSON: .* put each object on its own line"),
        ("a.jsonl", "# ours\n", "line 1: invalid JSON"),
        ("", '{"key": "a", "value": 1}\n', "line 1: missing header; add this as the first line"),
        (
            "",
            '[{"key": "a", "flags": 0,\n"value": "YQ=="}, {"key": "b",\n"flags": 0, "value": "?"}]',
            "line 2: .*base64",
        ),
        ("", '{"header": {"cluster_id": 1, "revision": 1}, "kvs": [{"key": "YQ=="}]}', "no key has a value"),
        (
            "",
            '{"header": {"cluster_id": 1, "revision": "1"}}',
            "line 1: .* the file was modified after etcdctl wrote it",
        ),
        (
            "",
            '{"header": {"cluster_id": 1, "revision": 1}, "kvs": [{"key": "/w==", "value": ""}]}',
            "line 1: the key .* is not valid UTF-8",
        ),
        ("a.yaml", "a: 1\nb:\n  c: 1\n  c: 2\n", "line 4: the name 'c' occurs twice"),
        ("a.yaml", "a: 1\nb: [{c: 1, c: 2}]\n", "line 2: the name 'c' occurs twice"),
        ("a.yaml", "a:\n\tb: 1\n", "line 2: invalid YAML: tabs are not allowed for indentation"),
        ("a.yaml", "a: 1\nb:\u00a02\nc: 3\n", "line 3: invalid YAML: .*no-break space"),
        ("a.yaml", "a: 1\n---\nb: 2\n", "line 3: the file has several YAML documents"),
        (
            "a.yaml",
            "a: 1\nb: !!python/object/apply:os.getpid []\n",
            "line 2: invalid YAML: could not determine a constructor",
        ),
        (
            "a.yaml",
            "a: 1\nb: 2024-13-01\n",
            "line 2: invalid YAML: month must be in 1..12(, not 13)?: put quotes around the value",
        ),
        ("a.yaml", "a: 1\nb: \x01\n", "line 2: invalid YAML: .* characters are not allowed"),
        ("a.yaml", "- a\n", "line 1: expected a mapping"),
        ("a.yaml", "a: 1\n? [b]\n: 2\n", "line 2: a key must be text"),
        ("a.yaml", "a: &a\n  b: *a\n", "line 2: the data is nested too deeply"),
        ("a.yaml", "a: &a [*a]\n", "line 1: invalid YAML: found unconstructable recursive node"),
        ("a.yaml", BOMB, "line 1: the aliases expand to more than"),
        ("a.toml", "a = 1\na = 2\n", "line 2: invalid TOML: Cannot overwrite a value"),
        ("a.toml", "a = 1\nb =", "line 2: invalid TOML: Invalid value"),
        ("a.toml", "a = 1\nb = 07:32:00\n", "line 2: the key 'b': a value of type datetime.time"),
        ("a.toml", "a = 1\nb =\u00a02\n", "line 2: invalid TOML: .*no-break space"),
        (".env", "A=1\n\nB\n", "line 3: expected NAME=value; for an empty value"),
        (".env", 'A=1\n\nB="a\n', "line 3: expected NAME=value; check for a missing quote"),
        (".env", "A=1\nB=1\nA=2\n", "line 3: the key 'A': it occurs twice"),
        ("a.conf", "a = 1", "cannot detect the format from the file's name or contents; add --format"),
    ],
)
def test_a_syntax_error_names_its_line_and_cause(name: str, text: str, reason: str) -> None:
    """A file that is nested too deeply, or whose aliases expand excessively, is rejected immediately."""
    with pytest.raises(ReplikvError, match=f"(?s)^{reason}"):
        read(text, name)


def test_a_file_that_is_too_large_is_refused() -> None:
    """It is rejected before it is parsed."""
    with pytest.raises(EncodingError, match="the file is larger than 4 MiB"):
        read(b"#" * (5 * MIB), "a.yaml")


@pytest.mark.parametrize(("package", "name"), [("yaml", "a.yaml"), ("dotenv.parser", ".env")])
def test_a_missing_parser_package_is_reported_with_its_install_command(
    package: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("yaml_files", "env_files"):
        monkeypatch.delitem(sys.modules, f"replikv.cli.importing.{module}", raising=False)
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ReplikvError, match=r"needs the package .*: pip install 'replikv\[cli\]'"):
        read("a: 1", name)


def test_an_import_creates_a_new_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A dry run writes nothing, and fails whenever the real import would. Notes about the file are printed."""
    words = ["import", str(DUMPS / "consul.json"), "--data-dir", str(tmp_path / "a"), "--node-id", "a"]
    assert 0 == main([*words, "--dry-run"])
    said = capsys.readouterr()
    assert 'new      flags/limit: "250"\n' in said.out
    assert "nothing was changed: 5 new, 0 changed, 0 unchanged\n" in said.out
    assert "the flags of 1 key were left out" in said.err
    assert "1 folder key was left out" in said.err
    assert [] == list(tmp_path.iterdir())
    assert 0 == main(words)
    assert "5 keys at revision 1000000000" in capsys.readouterr().out
    assert 1 == main([*words, "--dry-run"])
    assert "belongs to 'a' of cluster" in capsys.readouterr().err


@contextlib.asynccontextmanager
async def running(directory: Path, **settings: int):
    """A peer, and a function that imports a text into its cluster and returns the exit code."""
    async with Cluster("a", data_dir=directory / "a", settings=Settings(**settings)) as cluster:
        await cluster.wait_leader()
        await cluster.store.put("first", 1)
        with trio.fail_after(60):
            while not (directory / "a" / "control.sock").exists():  # noqa: ASYNC110 - the peer makes it by itself
                await trio.sleep(0.01)

        async def run(text: str, *options: str) -> int:
            file = directory / "a.json"
            file.write_text(text, "utf-8")
            words = ["import", str(file), "--data-dir", str(directory / "a"), *options]
            return await trio.to_thread.run_sync(partial(main, words))

        yield cluster, run


async def test_an_import_into_a_running_cluster_writes_only_differences(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A dry run lists the differences. 1 and true count as different values."""
    async with running(tmp_path) as (cluster, run):
        store = cluster.store
        await store.update({"a": 1, "b": {"x": [1, 2.0]}, "c": "\x1b[31m", "z": 0})
        revision = store.revision
        text = json.dumps({"a": True, "b": {"x": [1, 2.0]}, "c": 1, "d\n": None})
        assert 0 == await run(text, "--dry-run", "--no-flatten")
        told = capsys.readouterr().out.splitlines()
        assert ["changed  a: 1 -> true", 'changed  c: "\\u001b[31m" -> 1', "new      d\\n: null"] == told[:-1]
        assert told[-1].endswith("1 new, 2 changed, 1 unchanged")
        assert revision == store.revision
        assert 0 == await run(text, "--no-flatten")
        assert "imported: 1 new, 2 changed, 1 unchanged\n" == capsys.readouterr().out
        assert {"a": True, "b": {"x": [1, 2.0]}, "c": 1, "d\n": None, "first": 1, "z": 0} == dict(store.items())
        assert store["a"] is True
        assert [revision, revision + 1] == [store.entry("b").mod_revision, store.revision]
        assert 1 == await run(text, "--listen", "127.0.0.1:1")
        assert "--listen only applies to a new cluster" in capsys.readouterr().err


async def test_an_import_reports_keys_that_the_cluster_refuses(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A value that is too large is rejected before anything is written. If the import fails partway, the error says how
    many keys were written, and running it again finishes the job.
    """
    async with running(tmp_path, operations_per_command_max=2, keys_max=5, value_bytes_max=1000) as (cluster, run):
        assert 1 == await run(json.dumps({"a": 1, "b": 2, "c": "x" * 1001}))
        assert "the key 'c': the value is larger than 1000 bytes" in capsys.readouterr().err
        assert ["first"] == list(cluster.store)
        text = json.dumps(dict.fromkeys("abcde", 1))
        assert 1 == await run(text)
        assert "at least 4 of 5 keys were written: import the file again" in capsys.readouterr().err
        await cluster.store.delete("first")
        assert 0 == await run(text)
        assert "imported: 1 new, 0 changed, 4 unchanged\n" == capsys.readouterr().out


def test_an_import_without_a_peer_explains_how_to_create_a_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new cluster is never created in REPLIKV_DATA_DIR, which is meant for the other commands."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path))
    with pytest.raises(SystemExit, match="2"):
        main(["import", "a.json", "--node-id", "a"])
    assert 1 == main(["import", "a.json"])
    assert f"no peer is listening at {tmp_path}" in (said := capsys.readouterr().err)
    assert "add --node-id" in said
