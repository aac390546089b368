"""A secret is masked however an error escapes or abbreviates it, and an error without a secret is left alone."""

import itertools
import json
import random
import reprlib
import string
import textwrap
import urllib.parse

import pytest
from support.costs import counting_calls
from support.real_errors import FAILURES, RESPELLINGS, Database, message_of
from support.tiers import long

from replikv.masking import HIDDEN, SecretSet, redact, redactor

SEEDS = [0, *map(long, range(1, 30))]
AWKWARD = [*string.punctuation, *" \n\t\x7fé€я😀", "\\n", "%41", "&amp;", "\\x41", "''", "  ", "\r\n"]

# These letters occur in no escape sequence and in none of the messages, so each one that remains is a leak.
LETTERS = "GJKQWYZ"

WORDLIKE = [
    *("hunter2", "changeme", "letmein", "swordfish", "password123", "P@ssw0rd!", "admin1234", "supersecret", "s3cr3t"),
    *("correct horse battery staple", "connect4ever", "loading-dock-7", "dev-secret-key", "Summer2026!", "4821"),
    *("test-token", "my_database_pw", "request-signing-key", "it's a secret", "django-insecure-k3$9(x", "reconnecting"),
]
ORDINARY = [
    *("orders", "eu-west-1", "ann@example.org", "O'Brien & Sons", "100% done", r"C:\temp\new", "Zürich", "a+b=c"),
    *("/var/lib/app/data.db", "2026-13-45", "0b9e6c1e-7a41-4f0e-9d55", "the database is starting up", "user 7 of 12"),
]


def random_secret(rng):
    pieces = ["".join(rng.choices(LETTERS, k=rng.randint(1, 5))) for _ in range(rng.randint(2, 6))]
    return "".join(piece + rng.choice(AWKWARD) for piece in pieces) + rng.choice(LETTERS)


def tokens(rng, count):
    return [rng.choice(["", "sk_live_"]) + "".join(rng.choices(string.ascii_letters, k=20)) for _ in range(count)]


def leaked(text):
    return sum(map(text.count, LETTERS))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_secret_is_masked_under_any_three_layers_of_escaping(seed):
    rng = random.Random(seed)
    for _ in range(600):
        text = secret = random_secret(rng)
        for name in (names := rng.choices(list(RESPELLINGS), k=rng.randint(1, 3))):
            text = RESPELLINGS[name](text)
        masked = redact(f"before {text} after", [secret])
        assert (0, "before ", " after") == (leaked(masked), masked[:7], masked[-6:]), (secret, names, masked)


@pytest.mark.parametrize("spell", [repr, json.dumps, urllib.parse.quote, urllib.parse.quote_plus, str.encode])
def test_a_secret_is_masked_although_it_forms_an_escape_with_its_neighbours(spell):
    starts, ends = ["r", "n", "t", "b", "f", "x41", "41", "amp;"], ["", "\\", "%", "%4", "&"]
    for start, middle, end in itertools.product(starts, "\\ü/' \b\f", ends):
        mask = redactor([secret := f"{start}GJ{middle}KQ{end}"])
        for before, after in itertools.product(["", "corp\\", "100%", "&"], ["", "next", "1", "lt;"]):
            assert not leaked(masked := mask(str(spell(before + secret + after)))), (secret, masked)


def test_json_control_characters_are_recognized_under_further_escaping():
    assert f"'\"{HIDDEN}\"'" == redact(repr(json.dumps("GJ\bK\fQ")), ["GJ\bK\fQ"])


@pytest.mark.parametrize(("others", "end"), [(0, ""), (0, " etc..."), (150, "")])
def test_a_text_that_is_full_of_the_start_of_a_secret_takes_few_calls(others, end):
    mask, text = redactor(["0000111122223333", *tokens(random.Random(0), others)]), "0" * 2000 + end
    with counting_calls() as calls:
        assert text == mask(text)
    assert calls.total() < (6 * len(text) if others or end else 100)
    assert text + HIDDEN == mask(text + "0000111122223333")


@pytest.mark.parametrize("seed", SEEDS)
def test_at_most_three_characters_remain_wherever_pydantic_cuts_a_secret(seed):
    rng = random.Random(seed)
    for secret in [*(random_secret(rng) for _ in range(6)), "".join(rng.choices(LETTERS, k=20))]:
        mask = redactor([secret, *tokens(rng, rng.choice([0, 150]))])
        for padding, wrap in itertools.product(range(22), [str, repr]):
            for value in ["-" * padding + secret, "-" * 60], ["-" * 60, secret + "-" * padding]:
                masked = mask(wrap(message_of(Database.model_validate, value)))
                assert max(map(leaked, masked.split("...", 1))) <= 3, (secret, masked)


@pytest.mark.parametrize(
    ("secret", "text", "expected"),
    [
        ("swordfish", reprlib.repr("the word swordfish opens the door, says he"), "'the word swo...door, says he'"),
        ("swordfish", reprlib.repr("login swordfish opens it, as does swordfish"), "'login #...oes #'"),
        ("Zq81xLw0Zq81", "token Zq81xL… expired", "token #… expired"),
        ("Zq81xLw0Zq81", "key ...Lw0Zq81 expired", "key ...# expired"),
        ("open 7 sesame", textwrap.shorten("say open 7 sesame to the door", 16), "say # [...]"),
        ("swordfish", "bad 'swordf...'", "bad '#...'"),
        (
            "swordfish",
            "input_value='it is swordf... or so', input_type=str",
            "input_value='it is #... or so', input_type=str",
        ),
        ("4821", "{'pin': '482...le.org'}", "{'pin': #le.org'}"),
        ("connect4ever", "trying to connect...", "trying to connect..."),
        ("%2e", "no file x.py", "no file x.py"),
        ("nice'try", r"DOMAIN\nice'try", r"DOMAIN\#"),
    ],
)
def test_the_part_that_an_ellipsis_leaves_is_masked_unless_it_is_prose(secret, text, expected):
    assert expected.replace("#", HIDDEN) == redact(text, [secret])


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_real_errors_without_a_secret_are_unchanged(seed):
    rng = random.Random(seed)
    mask = redactor([*WORDLIKE, *tokens(rng, 3000), *(random_secret(rng) for _ in range(100))])
    messages = [message_of(*case) for case in itertools.product(FAILURES, ORDINARY)]
    assert sum(map(bool, messages)) > 500
    assert [] == [mask(text) for text in [*messages, *map(repr, messages)] if mask(text) != text]


def test_secrets_that_start_alike_are_told_apart():
    secrets = ["1234", "1234567", "12345678x", "x" * 500 + "a", "x" * 500 + "b"]
    assert f"{HIDDEN}56 {HIDDEN}8 {HIDDEN}c" == redact("123456 12345678 " + "x" * 500 + "c", secrets)


def test_a_secret_remains_until_it_is_removed_as_often_as_it_was_added():
    secrets, found = SecretSet(["it's mine", "it's mine"]), []
    for _ in range(3):
        found.append(1 in secrets.find("it%27s+mine"))
        secrets.remove(["it's mine"])
    assert [True, True, False] == found
