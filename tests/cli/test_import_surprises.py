"""An import either does what its file means, or says why not. It never drops or keeps something silently."""

import contextlib
import datetime
import json
import os
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, SecretStr, create_model, model_validator
from support.projects import SMALL, project  # noqa: F401

from replikv import NOT_SECRET, Settings
from replikv.blocking import Cluster
from replikv.cli import main
from replikv.jobs.state import JobKeys


class Plan(BaseModel):
    price: int


class Mail(BaseModel):
    host: str = "localhost"
    port: int = 25
    password: SecretStr | None = None


class Pool(BaseModel):
    floor: int = 1
    top: int = 10
    readers: int = 1
    writers: int = 1

    @model_validator(mode="after")
    def consistent(self):
        assert self.floor < self.top, "the floor must be below the top"
        assert self.readers == self.writers, "each reader needs a writer"
        return self


def model(**defaults):
    """Return a settings object with these fields. A tuple is a field's type and its default."""
    fields = {name: one if isinstance(one, tuple) else (type(one), one) for name, one in defaults.items()}
    return create_model("Model", **fields)()


@pytest.fixture
def load(tmp_path, capsys):
    """Imports a text under ``s/``, and returns the command's output."""

    def load(text, *options, code=0, kind="yaml"):
        (file := tmp_path / f"live.{kind}").write_text(text, "utf-8")
        exit_code = main(["import", str(file), "--prefix", "s/", *map(str, options)])
        output = "".join(capsys.readouterr())
        assert code == exit_code, output
        return output

    return load


def stored(cluster):
    cluster.store.barrier()
    return dict(cluster.store.scoped("s/").items())


def export_of(permanent, expiring):
    lines = [{"key": key, "value": value} for key, value in permanent.items()]
    lines += [{"key": key, "value": value, "ttl_s": 600} for key, value in expiring.items()]
    return "\n".join(map(json.dumps, [{"format": "replikv-export", "format-version": 2}, *lines]))


# -- typed maps --------------------------------------------------------------------------------------------------------


def test_the_records_of_a_typed_map_stay_whole_in_every_format(cluster, load):
    plans = cluster.store.typed("s/", Plan)
    load("free: {schema-version: 1, price: 0}", "--prune")
    load('{"pro": {"schema-version": 1, "price": 9}}', kind="json")
    assert {"free": Plan(price=0), "pro": Plan(price=9)} == dict(plans.items())
    load("[pro]\nschema-version = 1\nprice = 12\n[team]\nschema-version = 1\nprice = 30", "--prune", kind="toml")
    assert {"pro": Plan(price=12), "team": Plan(price=30)} == dict(plans.items())


def test_a_plain_import_flattens_a_versioned_mapping_that_has_no_records_beside_it(cluster, tmp_path, load):
    for options in ("--node-id", "a", "--data-dir", tmp_path / "new"), ():
        assert "s/db: each entry gets its own key" in load("db: {schema-version: 3}", *options)
    assert {"db/schema-version": 3} == stored(cluster)
    assert "note" not in load("db: {schema-version: 4}")


def test_pruning_prints_a_note_when_it_treats_a_new_section_as_a_record(cluster, load):
    text = "db: {schema-version: 2, timeout: 5}"
    for options in ("--dry-run",), ():
        assert "s/db: each is stored as one key" in load(text, "--prune", *options)
    assert {"db": {"schema-version": 2, "timeout": 5}} == stored(cluster)
    assert "note" not in load(text, "--prune")

    cluster.store.delete("s/db")  # as the note advises
    load(text)
    assert "note" not in load(text, "--prune")
    assert {"db/schema-version": 2, "db/timeout": 5} == stored(cluster)


def test_a_flattened_section_that_gains_a_version_stays_flattened(cluster, load):
    for options in (), ("--prune",):
        cluster.store.delete_prefix("s/")
        cluster.store.update({"s/a": {"schema-version": 1}, "s/db/host": "old"})
        load("a: {schema-version: 1}\ndb: {schema-version: 2, host: new}", *options)
        assert {"a": {"schema-version": 1}, "db/schema-version": 2, "db/host": "new"} == stored(cluster)


def test_records_are_recognized_among_other_keys(cluster, load):
    cluster.store.put("s/motd", "hello")
    (plans := cluster.store.typed("s/plan:", Plan)).put("free", Plan(price=0))
    load("plan:free: {schema-version: 1, price: 1}\nplan:pro: {schema-version: 1, price: 9}")
    assert {"free": Plan(price=1), "pro": Plan(price=9)} == dict(plans.items())


def test_a_stored_record_is_not_split_by_a_file_that_omits_its_version(cluster, load):
    cluster.store.typed("s/", Plan).put("pro", Plan(price=9))
    for options in (), ("--prune",), ("--dry-run",):
        assert "--no-flatten" in load("pro: {price: 12}", *options, code=1)
    load("pro: {logo: star}")
    assert {"pro": {"schema-version": 1, "price": 9}, "pro/logo": "star"} == stored(cluster)


def test_mappings_that_are_not_records_are_flattened(cluster, load):
    cluster.store.update({"s/db": {"port": 1}, "s/app/schema-version": 1})
    load("db: {port: 2}\napp: {schema-version: 2}\napi: {schema-version: v1}", "--prune")
    assert {"db/port": 2, "app/schema-version": 2, "api/schema-version": "v1"} == stored(cluster)


# -- temporary overrides -----------------------------------------------------------------------------------------------


def test_an_import_names_each_temporary_override_that_it_ends(cluster, load):
    values = {f"n{number}": number for number in range(7)}
    cluster.bind("s/", model(**values, spared=0))
    files = {"json": json.dumps(values), "jsonl": export_of(values, {})}
    for kind, *options in map(str.split, ["json --dry-run", "json", "json --prune --dry-run", "json --prune", "jsonl"]):
        cluster.store.delete_prefix("s/")
        cluster.store.scoped("s/").update(dict.fromkeys([*values, "spared"], 1), lease=cluster.store.grant_lease(600))
        output = load(files[kind], *options, kind=kind)
        assert [*values] == [name for name in (*values, "spared") if f"override of s/{name};" in output]
    assert "override" not in load(files["json"], kind="json")


def test_an_override_of_a_section_or_of_an_unbound_key_is_named(cluster, load):
    cluster.bind("s/app/", model(plan=Plan(price=1), other=model(a=1, b=1)))
    for key, value in {"s/app/plan": {"price": 2}, "s/app/other": {"a": 2}, "s/flag": True}.items():
        cluster.store.put(key, value, ttl_s=600)
    output = load("app: {plan: {price: 3}, other: {b: 3}}\nflag: false")
    assert "s/app/plan/price takes precedence over the temporary override of s/app/plan" in output
    assert "ends the temporary override of s/flag" in output
    assert "s/app/other" not in output


# -- what --prune keeps and deletes ------------------------------------------------------------------------------------


def test_prune_explains_keys_kept_only_because_their_names_look_like_credentials(cluster, load):
    marked = (Annotated[str, NOT_SECRET], "")
    cluster.bind("s/app/", model(api_rate_limit="", levels={}, dsn="", token=SecretStr(""), api_quota=marked))
    values = {"api_rate_limit": "1/s", "levels": {"auth": "DEBUG"}, "dsn": "db://a:b@c", "token": "t", "api_quota": "1"}
    load(json.dumps({"app": values, "api_tier": "gold"}))
    output = load("{}", "--prune")
    assert "credential: s/app/api_rate_limit, s/app/levels; to prune an ordinary setting, mark" in output
    assert "credential: s/api_tier; remove an ordinary key with 'replikv del'" in output
    assert 1 == output.count("NOT_SECRET")
    assert "1 deleted, 5 kept" in output


def test_a_secret_of_a_release_that_was_rolled_back_is_kept_and_not_shown(cluster, load):
    values = {"hook": "hunter2", "plan": {"price": 1, "code": "hunter2"}, "plans": [{"price": 1, "code": "hunter2"}]}
    with_code = create_model("WithCode", __base__=Plan, code=(SecretStr | None, None))
    cluster.bind("s/", model(hook=SecretStr(""), plan=with_code(price=0), plans=(list[with_code], [])))
    cluster.store.scoped("s/").update(values)
    cluster.close()
    with Cluster("a", data_dir=os.environ["REPLIKV_DATA_DIR"]) as old:
        old.bind("s/", model(plan=Plan(price=0), plans=(list[Plan], [])))
        old.wait_leader()
        for options in ("--prune", "--dry-run"), ("--prune",):
            output = load("{}", *options)
            assert ("3 kept" in output, "hunter2" in output) == (True, False)
        assert "-> (a secret)" in (output := load(json.dumps({"plans": values["plans"]}), "--dry-run"))
        assert "hunter2" not in output
        assert "would delete the secret code" in load("plan: {price: 2}", "--prune", "--no-flatten", code=1)
        assert values == stored(old)


def test_a_kept_key_that_keeps_an_optional_section_switched_on_is_named(cluster, load):
    cluster.bind("s/", model(mail=(Mail | None, None), always=Mail()))
    cluster.store.update({"s/mail/password": "a", "s/always/password": "b"})
    cluster.store.put("s/mail/port", 1, ttl_s=600)
    assert "switched on" not in load("mail: {host: a}", "--prune")
    (line,) = [line for line in load("{}", "--prune").splitlines() if "switched on" in line]
    assert "section s/mail is not in the file" in line
    assert "keeps s/mail/password, s/mail/port;" in line


def test_a_failed_download_prunes_nothing_outside_a_bound_prefix(cluster, load):
    cluster.store["s/a"] = 1
    for options in ("--prune",), ("--prune", "--dry-run"):
        assert "would delete s/a; if this is the right file" in load("404: Not Found", *options, code=1)
    assert {"a": 1} == stored(cluster)
    load("b: 2")
    load("b: 2", "--prune")
    assert {"b": 2} == stored(cluster)


# -- dict settings -----------------------------------------------------------------------------------------------------


def test_the_keys_of_an_untyped_dict_keep_their_spelling(cluster, load):
    live = cluster.bind("s/", model(bare={}, inner=(dict[str, Any], {}), rows=[], flags=(dict[bool, int], {})))
    names = "{NO: no, 010: 1, 12:30: 1, true: 1, 404: 1, -2: 1, 1_000: 1, 0.50: 1, 2031-12-25: 1}"
    expected = {"NO": False} | dict.fromkeys(["010", "12:30", True, 404, -2, 1000, 0.5, datetime.date(2031, 12, 25)], 1)
    text = f"bare: {names}\ninner: {{a: {names}}}\nrows: [{names}]\nflags: {{no: 1}}"
    load(text)
    assert repr([expected] * 3) == repr([live.bare, live.inner["a"], *live.rows])
    assert {False: 1} == live.flags
    assert "4 unchanged" in load(text)


def test_names_that_yaml_would_merge_are_refused_in_any_value(cluster, load):
    assert "put quotes around both" in load("rows: [{NO: 1, off: 2}]", code=1)
    assert "put quotes around both" in load("table: {NO: 1, off: 2}", "--no-flatten", code=1)
    assert {} == stored(cluster)


def test_a_reordered_dict_is_a_change(cluster, load):
    live = cluster.bind("s/", model(routes=(dict[str, dict[str, int]], {})))
    for routes in {"a": {"x": 1, "y": 2}, "b": {}}, {"b": {}, "a": {"x": 1, "y": 2}}, {"b": {}, "a": {"y": 2, "x": 1}}:
        text = json.dumps({"routes": routes})
        assert "0 unchanged" in load(text, "--prune")
        assert repr(routes) == repr(live.routes)
        assert "1 unchanged" in load(text, "--prune")


# -- related settings with a TTL ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("permanent", "expiring", "writes"),
    [
        ({}, {"floor": 50, "top": 100}, 1),
        ({"floor": 50}, {"top": 100}, 1),
        ({}, {"readers": 2, "writers": 2}, 2),
        ({"readers": 2}, {"writers": 2}, 2),
    ],
)
def test_settings_that_depend_on_a_temporary_one_are_imported(cluster, load, permanent, expiring, writes):
    """They are permanent for a moment, and so written twice, only if no order of single writes is valid."""
    pool, text = cluster.bind("s/", Pool()), export_of(permanent, expiring)
    load(text, kind="jsonl")
    assert Pool(**permanent, **expiring) == pool
    entries = [cluster.store.entry(f"s/{name}") for name in expiring]
    assert {(entries[0].lease, writes)} == {(entry.lease, entry.version) for entry in entries}
    assert 600 == cluster.store.time_to_live(entries[0].lease).ttl_s
    assert not any(cluster.store.entry(f"s/{name}").lease for name in permanent)
    assert "2 unchanged" in load(text, kind="jsonl")


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_file_that_would_make_a_permanent_setting_expire_is_refused_as_a_whole(cluster, load, options):
    cluster.bind("s/", model(discount=0, tax=0, api_token=""))
    cluster.store.update({"s/discount": 15, "s/api_token": "horse"})
    assert "permanent value 15" in load(export_of({"tax": 7}, {"discount": 50}), *options, kind="jsonl", code=1)
    assert "horse" not in load(export_of({}, {"api_token": "other"}), *options, kind="jsonl", code=1)
    assert {"discount": 15, "api_token": "horse"} == stored(cluster)


def test_a_ttl_over_a_permanent_setting_is_refused_even_if_no_process_has_bound_it(cluster, load):
    cluster.store.update({"s/discount": 15, f"_replikv/history/s/discount@{1:020}": {}})
    assert "a permanent value" in load(export_of({}, {"discount": 50}), kind="jsonl", code=1)
    assert {"discount": 15} == stored(cluster)


def test_a_temporary_setting_is_written_before_the_job_whose_schedule_may_follow_it(cluster, load):
    cluster.bind("s/", model(cron=""))
    job = JobKeys("bill").state
    load(export_of({job: {}}, {"s/cron": "0 * * * *"}), "--prefix", "", kind="jsonl")
    assert cluster.store.entry("s/cron").mod_revision < cluster.store.entry(job).mod_revision


def test_settings_that_did_not_get_their_ttl_are_named(tmp_path, load):
    text, options = export_of({}, {"readers": 2, "writers": 2}), ("--data-dir", tmp_path / "a")
    with Cluster("a", data_dir=tmp_path / "a", settings=Settings(leases_max=1)) as cluster:
        cluster.bind("s/", Pool())
        cluster.store.put("filler", 1, ttl_s=600)
        assert "so delete them first: s/readers, s/writers" in load(text, *options, kind="jsonl", code=1)
        cluster.store.delete("filler")
        cluster.store.delete_prefix("s/")
        load(text, *options, kind="jsonl")
        assert all(entry.lease for entry in cluster.store.entries("s/"))


# -- two releases on one host ------------------------------------------------------------------------------------------


def test_a_file_can_set_the_fields_of_either_release_on_a_host(project, load):  # noqa: F811
    class Renamed(BaseModel):
        top: int = 10
        per_minute: int = 1
        mail: Mail = Mail()

        @model_validator(mode="after")
        def limited(self):
            assert self.per_minute <= self.top, "too fast"
            return self

    with contextlib.ExitStack() as stack:
        for settings in model(top=10, rate=1, mail=model(host="")), (new := Renamed()):
            cluster = Cluster.from_env(settings=SMALL)
            cluster.bind("s/", settings)
            stack.enter_context(cluster)
        load("rate: 5", "--prune")
        load("top: 99\nper_minute: 50", "--prune")
        assert {"top": 99, "per_minute": 50} == stored(cluster)
        assert 50 == new.per_minute

        for options in (), ("--prune",), ("--dry-run",):
            output = load("rate: 6\nper_minute: 6", *options, code=1)
            assert "none of them has all of s/per_minute, s/rate" in output
            assert "nothing was imported" in output
        assert 0 == main(["put", "s/rate", "6"])
        load("rate: 6\nper_minute: 6", "--prune")
        assert {"rate": 6, "per_minute": 6} == stored(cluster)

        assert "no such field" in load("rate: 6\nper_minute: 6\nper_hour: 1", code=1)
        assert "different classes for s/mail" in load("mail: {port: 1}", "--no-flatten", code=1)
