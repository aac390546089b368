"""Real exceptions that quote a given text, and the ways in which programs respell one."""

import base64
import configparser
import datetime
import decimal
import enum
import html
import importlib
import io
import ipaddress
import json
import pathlib
import pprint
import re
import reprlib
import shlex
import sqlite3
import struct
import subprocess
import textwrap
import tomllib
import traceback
import urllib.parse
import uuid
import zoneinfo
from xml.etree import ElementTree as ET

import attrs
import httpx
import msgspec
import pydantic
import yaml

RESPELLINGS = {
    "repr": repr,
    "ascii": ascii,
    "bytes": lambda text: repr(text.encode()),
    "json": json.dumps,
    "json_with_slashes": lambda text: json.dumps(text, ensure_ascii=False).replace("/", "\\/"),
    "shell": shlex.quote,
    "sql": lambda text: "'" + text.replace("'", "''") + "'",
    "url": urllib.parse.quote,
    "query": lambda text: urllib.parse.urlencode({"key": text}),
    "lowercase_url": lambda text: re.sub("%..", lambda match: match[0].lower(), urllib.parse.quote(text, safe="")),
    "httpx": lambda text: str(httpx.URL("https://x.invalid/", params={"key": text})),
    "html": html.escape,
}


class Database(pydantic.BaseModel):
    host: str
    port: int
    password: str


@attrs.define
class Choice:
    word: str = attrs.field(validator=attrs.validators.in_(["on", "off"]))


def _raise(error):
    raise error


FAILURES = [
    int,
    float,
    decimal.Decimal,
    uuid.UUID,
    ipaddress.ip_address,
    datetime.datetime.fromisoformat,
    zoneinfo.ZoneInfo,
    enum.Enum("Plan", "free paid"),
    Choice,
    lambda text: {}[text],
    lambda text: getattr(text, text),
    lambda text: importlib.import_module(f"missing_{text}"),
    lambda text: pathlib.Path("/nowhere", text).read_bytes(),
    lambda text: (text + "é").encode("ascii"),
    lambda text: (text.encode() + b"\xff").decode(),
    lambda text: base64.b64decode(f"{text}!", validate=True),
    lambda text: struct.pack("i", text),
    lambda text: re.compile(f"({text}"),
    lambda text: json.loads(f"{{{text}"),
    lambda text: tomllib.loads(f"[{text}"),
    lambda text: yaml.safe_load(f"a: [{text}"),
    lambda text: ET.fromstring(f"<{text}"),
    lambda text: configparser.ConfigParser().read_file(io.StringIO(text)),
    lambda text: datetime.date.strptime(text, "%Y-%m-%d"),
    lambda text: urllib.parse.urlsplit(f"http://host:{text}").port,
    lambda text: compile(f"def {text}:", "<script>", "exec"),
    lambda text: msgspec.convert(text, enum.Enum("Plan", "free paid")),
    lambda text: Database(host=text, password=None),
    lambda text: Database(host="db.internal.example.org", password=None, name=text),
    lambda text: Database(name=text, host="db.internal.example.org", password=None),
    lambda text: Database.model_validate_json(json.dumps({"note": f"{text} is a long story, {text}"})),
    lambda text: pydantic.TypeAdapter(list[int]).validate_python([text * 3, [text] * 9]),
    lambda text: httpx.Response(
        503, request=httpx.Request("GET", "https://x.invalid", params={"q": text})
    ).raise_for_status(),
    lambda text: _raise(subprocess.CalledProcessError(1, f"pg_dump --table {shlex.quote(text)}")),
    lambda text: _raise(subprocess.TimeoutExpired(["git", "fetch", text], 30)),
    lambda text: _raise(sqlite3.OperationalError(f'near "{text}": syntax error')),
    lambda text: _raise(ConnectionError(f"Could not reach {text}... Trying to connect... Still loading...")),
    lambda text: _raise(ValueError(textwrap.shorten(f"the request for {text} failed " * 9, 60))),
    lambda text: _raise(ValueError(reprlib.repr([text * 4, *range(99)]))),
    lambda text: _raise(ValueError(pprint.pformat({"rows": [text] * 9}))),
    lambda text: _raise(ExceptionGroup("both failed", [KeyError(text), OSError(f"one\n{text}")])),
]


def message_of(function, text):
    """Return the exception that a function raises as a traceback shows it, without frames. Return "" if none."""
    try:
        function(text)
    except Exception as error:
        return "".join(traceback.format_exception_only(error, show_group=True))
    return ""
