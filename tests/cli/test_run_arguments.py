"""Lists and paths in the arguments of ``replikv run`` and ``replikv import``, and errors that keep passwords secret."""

import json

import pytest
import trio

from replikv import Cluster, ConfigurationError
from replikv.cli import main
from replikv.cli.arguments import read_path, split_pairs, split_words
from replikv.cli.run_config import read_config
from replikv.cli.run_members import read_members
from replikv.demo.ports import HOST, free_ports
from replikv.storage.meta import META_NAME

PASSWORD = "hunter2"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Work in an empty directory, with an empty home directory."""
    (tmp_path / "home").mkdir()
    for variable in ("HOME", "USERPROFILE"):  # Windows uses the latter
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def config(tmp_path, text, encoding="utf-8"):
    (tmp_path / "a.toml").write_text(text, encoding)
    return read_config(tmp_path / "a.toml")


@pytest.mark.parametrize(
    "value",
    [
        '"a=h:1, b=h:2"',
        '"a=h:1 b=h:2"',
        '" a = h:1 , b = h:2, "',
        '"""\n  a=h:1\n  b=h:2\n"""',
        '["a=h:1", " b=h:2"]',
        '{ a = "h:1", b = " h:2" }',
    ],
)
def test_members_are_separated_by_commas_or_spaces(value, tmp_path):
    given = config(tmp_path, f"members = {value}")["members"]
    assert {"a": "h:1", "b": "h:2"} == read_members(given)


@pytest.mark.parametrize(
    ("value", "prefixes"),
    [('"a/, b/"', ["a/", "b/"]), ('"a/ b c/,"', ["a/", "b c/"]), ('""', [""]), ('["a, b/"]', ["a, b/"])],
)
def test_prefixes_are_split_unless_they_are_in_an_array(value, prefixes, tmp_path):
    assert prefixes == config(tmp_path, f"json = {value}", "utf-8-sig")["json"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_a_config_file_must_be_utf_8(encoding, tmp_path):
    with pytest.raises(ConfigurationError, match=r"save it as UTF-8$"):
        config(tmp_path, 'data-dir = "state"', encoding)


def test_addresses_and_settings_are_split():
    assert ["h:1", "h:2", "h:3"] == split_words(["h:1, h:2", "h:3,"])
    expected = [("zone", "east, rack 1"), ("keys_max", "5"), ("lease_reads", "true")]
    assert expected == split_pairs(["zone=east, rack 1, keys_max = 5 lease_reads=true"])


def test_a_tilde_is_the_home_directory_unless_data_is_stored_under_that_name(home, tmp_path, capsys):
    (home / "a.json").write_text('{"a": 1}', "utf-8")
    assert 0 == main(["import", "~/a.json", "--data-dir=~/state", "--node-id=a"])
    assert (home / "state" / META_NAME).exists()
    assert not (tmp_path / "~").exists()
    assert 0 == main(["import", "~/a.json", "--data-dir=./~/state", "--node-id=a"])
    assert "" == capsys.readouterr().err
    assert tmp_path / "~/state" == read_path("--data-dir", "~/state").absolute()
    assert "literally named '~/state'" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["etcd-cert", "etcd-key"])
def test_every_path_in_the_file_is_expanded(option, home, capsys):
    options = {"data-dir": "~/state", "etcd": f"{HOST}:0", "etcd-cert": "~/cert.pem", option: "~/missing.pem"}
    (home / "cert.pem").touch()
    (home / "a.toml").write_text("".join(f'{name} = "{value}"\n' for name, value in options.items()), "utf-8")
    assert 1 == main(["run", "--config=~/a.toml"])
    assert str(home / "missing.pem") in capsys.readouterr().err


def test_quotes_around_a_path_are_removed(home):
    assert home / "state" == read_path("--data-dir", "'~/state'")


@pytest.mark.parametrize("text", ["", "~no-such-user/state"])
def test_an_empty_path_or_an_unknown_users_home_is_rejected(text):
    with pytest.raises(ConfigurationError, match="--data-dir"):
        read_path("--data-dir", text)


@pytest.mark.portable
def test_a_stored_node_id_with_a_space_is_kept_and_members_must_be_omitted(tmp_path, capsys):
    """Early releases stored the space after a comma as part of the node id, which ``--members`` cannot express."""
    a, b = (f"{HOST}:{port}" for port in free_ports(2))

    async def run(members, action):
        async with (
            Cluster("a", members=members, data_dir=tmp_path / "a") as first,
            Cluster(" b", members=members, data_dir=tmp_path / "b"),
        ):
            await first.wait_leader()
            return await action(first.store)

    trio.run(run, {"a": a, " b": b}, lambda store: store.put("key", 1))
    for directory, node_id, reason in (
        ("a", "a", "omit members to continue"),
        ("b", "b", "belongs to ' b'"),
        ("b", " b", "' b' is not among the members"),
    ):
        assert 1 == main(["run", "--data-dir", directory, "--node-id", node_id, f"--members=a={a}, b={b}", "--no-join"])
        assert reason in capsys.readouterr().err
    assert 1 == trio.run(run, None, lambda store: store.increment("key", 0))


def fails_without_the_password(arguments, capsys):
    assert 1 == main(arguments)
    out, err = capsys.readouterr()
    assert err
    assert PASSWORD[1:-1] not in out + err


@pytest.mark.parametrize(
    "text",
    [
        *(f'{name} = "http://root:PW@h:1"' for name in ("address", "listen", "etcd", "join", "members")),
        *(f'{name} = {{ password = "PW" }}' for name in ("etcd", "join", "json", "members", "set", "etcd-cert")),
        *(f'[{name}]\nann = {{ password = "PW" }}' for name in ("members", "set")),
        'join = "root:PW"',
        'members = "a=root:PW@h:1"',
        'members = "http://root:PW=@h:1"',
        'etcd-token-ttl-s = "PW"',
        'password = "PW"',
        'etcd = "127.0.0.1:0"\nusers = ["ann:PW"]',
        'etcd = "127.0.0.1:0"\n[users]\nann = "PW"',
        'etcd = "127.0.0.1:0"\n[users]\nann = { password = ["PW"] }',
        "[users]\nann = { password = PW }",
        '[users]\nann = { password = "PW\\q" }',
        '[users]\nann = { password = "PWü" }',
    ],
)
def test_errors_in_the_config_file_do_not_echo_passwords(text, tmp_path, capsys):
    (tmp_path / "a.toml").write_text(f'data-dir = "state"\n{text}'.replace("PW", PASSWORD), "cp1252")
    fails_without_the_password(["run", "--config", "a.toml"], capsys)


HEADER = json.dumps({"format": "replikv-export", "format-version": 1}) + "\n"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("a.yaml", f"a: {start}PW") for start in ("!", "*", "!!int ", "!!float ", "!!bool ", "!!timestamp ", "!'")),
        ("a.yaml", "a: PWü"),
        (".env", "A=\nPW"),
        (".env", "A:PW"),
        ("a.toml", "a = PW"),
        ("a.json", '{"a": PW}'),
        ("a.json", '[{"key": {"password": "PW"}, "value": 1}]'),
        ("a.json", '[{"key": "a", "flags": 0, "value": "PW!"}]'),
        ("a.json", '{"header": {"cluster_id": 1, "revision": 1}, "kvs": [{"key": "YQ==", "value": "PW!"}]}'),
        ("a.json", '{"db://root:PW@h": 1, "db://root:PW@h": 2}'),
        ("a.jsonl", HEADER + '{"key": "a", "value": {"$bytes": "PW!"}}'),
        ("a.jsonl", HEADER + '{"key": "a", "value": {"$set": {"password": "PW"}}}'),
        ("a.jsonl", HEADER + '{"key": ["PW"], "value": 1}'),
    ],
)
def test_errors_in_an_imported_file_do_not_echo_passwords(name, text, tmp_path, capsys):
    (tmp_path / name).write_text(text.replace("PW", PASSWORD), "cp1252")
    fails_without_the_password(["import", name, "--data-dir=state", "--node-id=a"], capsys)


@pytest.mark.parametrize("url", [f"http://root:{PASSWORD}@h:1", f"root:{PASSWORD}@h:1"])
def test_errors_about_urls_do_not_echo_passwords(url, capsys, monkeypatch):
    fails_without_the_password(["import", url, "--data-dir=state", "--node-id=a"], capsys)
    fails_without_the_password(["import", "-", "--data-dir=state", "--node-id=a", "--address", url], capsys)
    monkeypatch.setenv("REPLIKV_JOIN", url)
    with pytest.raises(ConfigurationError, match="REPLIKV_JOIN: an address must be host:port, without a user name"):
        Cluster.from_env()


def test_a_quoted_no_auth_is_an_error_rather_than_true(tmp_path):
    with pytest.raises(ConfigurationError, match="no-auth must be true or false"):
        config(tmp_path, 'no-auth = "false"')
