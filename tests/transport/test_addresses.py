"""Parsing of addresses."""

import pytest

from replikv.errors import ConfigurationError
from replikv.transport.addresses import Address, parse_address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10.0.0.1:7001", Address("10.0.0.1", 7001)),
        ("localhost:1", Address("localhost", 1)),
        ("db1.example.org:65535", Address("db1.example.org", 65535)),
        ("under_score:7001", Address("under_score", 7001)),
        ("bücher.example:7001", Address("bücher.example", 7001)),
        ("[::1]:7001", Address("::1", 7001)),
        ("[2001:DB8:0::1]:7001", Address("2001:db8::1", 7001)),
        ("[fe80::1%eth0]:7001", Address("fe80::1%eth0", 7001)),
    ],
)
def test_host_names_ipv4_and_bracketed_ipv6_addresses_are_parsed(text: str, expected: Address) -> None:
    assert expected == parse_address(text)


@pytest.mark.parametrize("text", ["10.0.0.1:7001", "name:1", "[::1]:7001", "[fe80::1%eth0]:80"])
def test_a_parsed_address_formats_as_its_original_text(text: str) -> None:
    assert text == str(parse_address(text))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "lacks a host or a port"),
        ("localhost", "lacks a host or a port"),
        ("0.0.0.0:7001", "other peers cannot dial it.* listen='0.0.0.0:7001'"),
        ("[::]:7001", "other peers cannot dial it"),
        ("[0:0::0]:7001", "other peers cannot dial it"),
        (":7001", "lacks a host or a port"),
        ("localhost:", "not a number"),
        ("localhost:http", "not a number"),
        ("localhost:-1", "not a number"),
        ("localhost:+1", "not a number"),
        ("localhost:٧", "not a number"),
        ("localhost:0", "1 to 65535"),
        ("localhost:65536", "1 to 65535"),
        ("localhost:99999999999999999999", "1 to 65535"),
        ("::1:7001", "without brackets"),
        ("::1", "without brackets"),
        ("[::1]", "lacks a port"),
        ("[::1", "without brackets"),
        ("[10.0.0.1]:7001", "needs an IPv6 address"),
        ("[]:7001", "needs an IPv6 address"),
        ("[::g]:7001", "needs an IPv6 address"),
        ("http://db:7001", "is a URL.* write only 'db:7001'"),
        ("https://10.0.0.1:7001/path", "is a URL.* write only '10.0.0.1:7001'"),
        ("db:7001:7002", "more than one colon"),
        ("10.0.0.1:7001:", "not a number"),
        ("user@db:7001", "not allowed in a host name"),
        ("a b:7001", "not allowed in a host name"),
        ("a\0b:7001", "not allowed in a host name"),
        ("a..b:7001", "DNS"),
        ("a" * 64 + ":7001", "DNS"),
    ],
)
def test_an_invalid_address_raises_configuration_error(text: str, words: str) -> None:
    """It is rejected when it is configured, rather than when it is dialed."""
    with pytest.raises(ConfigurationError, match=words):
        parse_address(text)


@pytest.mark.parametrize(
    "text",
    [
        "http://ann:hunter2@db:7001",
        "redis://:hunter2/x@db",
        "http://db:7001?password=hunter2",
        "http://db/?password=x@hunter2",
        "http://ann:hunter2",
        "ann:hunter2@db:7001",
        "ann:hunter2@db",
    ],
)
def test_errors_do_not_quote_passwords(text: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        parse_address(text)
    assert "hunter2" not in str(raised.value)


def test_port_zero_is_valid_for_listening_but_not_for_dialing() -> None:
    assert Address("127.0.0.1", 0) == parse_address("127.0.0.1:0", listening=True)
    with pytest.raises(ConfigurationError, match="out of range"):
        parse_address("127.0.0.1:0")
