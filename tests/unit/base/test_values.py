import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiflow.base.addresses import format_address, is_loopback, parse_address, parse_addresses
from tiflow.base.durations import parse_duration_ms, show_duration
from tiflow.base.sizes import parse_bytes
from tiflow.errors import InvalidArgument
from tiflow.spec.limit_option import parse_rate
from tiflow.spec.limits import Rate
from tiflow.spec.parse import parse_amount, parse_labels


@pytest.mark.parametrize(
    ("text", "ms"),
    [("500ms", 500), ("5s", 5_000), ("1m", 60_000), ("2h", 7_200_000), ("1.5s", 1_500), (" 3 s ", 3_000)],
)
def test_a_duration_is_parsed(text: str, ms: int):
    assert parse_duration_ms(text, "key") == ms


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h30m", 5_400), ("1h 30min", 5_400), ("5min", 300), ("2H", 7_200), ("1m5sec", 65)]
)
def test_durations_and_rates_take_the_spellings_of_other_tools(text: str, seconds: int):
    assert parse_duration_ms(text, "key") == seconds * 1_000
    assert parse_rate(f"10/{text}", "key") == Rate(10, seconds * 1_000)


def test_a_rate_needs_no_number_before_its_unit():
    assert parse_rate("10/min", "key") == Rate(10, 60_000)
    for text in ("10/", "10/5", "10/M", "10/.5s", "/min"):
        with pytest.raises(InvalidArgument, match="must be starts per duration"):
            parse_rate(text, "key")


@pytest.mark.parametrize(
    ("text", "size"),
    [
        *((text, 4 << 30) for text in ("4G", "4g", "4Gi", "4 GiB", "4096M")),
        *((text, 4 * 10**9) for text in ("4GB", "4gb")),
        ("4.35GB", 4_350_000_000),
        ("0.7GiB", 751_619_276),
    ],
)
def test_a_size_means_the_same_in_settings_and_in_resources(text: str, size: int):
    assert parse_bytes(text, "key") == parse_amount("memory", text, "key") == size


@given(st.integers(1, 86_400_000))
def test_a_formatted_duration_is_parsed_to_the_same_value(ms: int):
    assert parse_duration_ms(show_duration(ms), "key") == ms


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("5", ['keepalive-ttl = "5"', "is not a duration", '"500ms"']),
        ("five seconds", ["is not a duration"]),
        ("-5s", ["is not a duration"]),
        ("5 days", ["is not a duration"]),
        ("", ["is not a duration"]),
        ("1h30", ["is not a duration"]),
        ("1M", ["is not a duration"]),
        ("0s", ["must be between 1ms and 24h"]),
        ("25h", ["must be between 1ms and 24h"]),
    ],
)
def test_an_invalid_duration_is_refused(text: str, parts: list[str]):
    with pytest.raises(InvalidArgument) as caught:
        parse_duration_ms(text, "keepalive-ttl")

    assert all(part in str(caught.value) for part in parts)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:10240", "127.0.0.1", 10240),
        ("http://ip0:10240", "ip0", 10240),
        ("https://ip0:10240/", "ip0", 10240),
        ("HTTP://ip0:1", "ip0", 1),
        ("[::1]:10240", "::1", 10240),
        ("tiflow-master_0.svc.local:65535", "tiflow-master_0.svc.local", 65535),
    ],
)
def test_an_address_is_parsed(text: str, host: str, port: int):
    assert parse_address(text, "addr") == (host, port)
    assert parse_address(format_address(host, port), "addr") == (host, port)


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("", "is empty"),
        ("ip0", "has no port"),
        ("10240", "has no port"),
        (":10240", "has no host"),
        ("ip0:", "the port"),
        ("ip0:0", "the port"),
        ("ip0:65536", "the port"),
        ("ip0:x", "the port"),
        ("::1:10240", "brackets"),
        ("[::1]", "has no port after the bracket"),
        ("[::zz]:1", "is not an IPv6 address"),
        ("300.1.1.1:1", "is not an IPv4 address"),
        ("ftp://ip0:1", "brackets"),
        ("ip 0:1", "is not a host name"),
    ],
)
def test_an_invalid_address_is_refused(text: str, part: str):
    with pytest.raises(
        InvalidArgument, match=r"^join = .*; write HOST:PORT, for example 127\.0\.0\.1:10240"
    ) as caught:
        parse_address(text, "join")

    assert part in str(caught.value)


def test_addresses_are_parsed_from_one_or_several_strings_without_duplicates():
    assert parse_addresses("a:1, http://b:2,a:1", "join") == ("a:1", "b:2")
    assert parse_addresses(["a:1,b:2", "c:3"], "join") == ("a:1", "b:2", "c:3")


def test_loopback_addresses_are_recognized():
    assert [is_loopback(host) for host in ("127.0.0.1", "127.1.2.3", "::1", "localhost")] == [True] * 4
    assert [is_loopback(host) for host in ("0.0.0.0", "::", "10.0.0.1", "example.org")] == [False] * 4


def test_labels_are_parsed():
    assert parse_labels(["zone=eu", "note=a=b", "empty="], "--labels") == {"zone": "eu", "note": "a=b", "empty": ""}


@pytest.mark.parametrize(("pair", "part"), [("zone", "has no value"), ("=x", "label name"), ("a b=c", "label name")])
def test_an_invalid_label_is_refused(pair: str, part: str):
    with pytest.raises(InvalidArgument, match=part):
        parse_labels([pair], "--labels")
