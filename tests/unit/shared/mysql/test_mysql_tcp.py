import queue
import socket
import threading
import time

import pytest

from services.shared.mysql.tcp import ACCEPTED_ATTEMPTS, AddressCache, Addresses, open_socket
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

KEY = InstanceKey("db1.example.net", 3306)
KNOWN = [(socket.AF_INET, ("10.0.0.1", 3306))]


def test_last_address_is_used_while_the_resolver_hangs_until_the_name_is_deleted() -> None:
    responses: queue.Queue[Addresses] = queue.Queue()

    def look_up(_: InstanceKey) -> Addresses:
        if addresses := responses.get():
            return addresses
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    cache = AddressCache(look_up)
    responses.put(KNOWN)
    assert [cache.resolve(KEY, timeout_s=30, max_age_s=60) for _ in range(3)] == [KNOWN] * 3
    with pytest.raises(TimeoutError, match="lookup"):
        cache.resolve(KEY, timeout_s=0.1, max_age_s=0)
    for _ in range(3):
        responses.put([])
    for max_age_s in (0, 60):
        with pytest.raises(socket.gaierror):
            cache.resolve(KEY, 30, max_age_s)


def test_lookup_that_the_resolver_is_about_to_give_up_counts_as_hanging() -> None:
    gives_up, now_s = threading.Event(), 0.0

    def look_up(_: InstanceKey) -> Addresses:
        gives_up.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "temporary failure")

    cache = AddressCache(look_up, lambda: now_s)
    assert cache.lookup_hangs(KEY, timeout_s=0.01)
    now_s = 100
    (timer := threading.Timer(0.5, gives_up.set)).start()
    assert cache.lookup_hangs(KEY, timeout_s=30)
    timer.join()
    assert not AddressCache(look_up).lookup_hangs(KEY, timeout_s=30)  # An error at once is a response.


@pytest.mark.parametrize(
    ("was_resolved", "error_number", "is_outage"),
    [
        (True, socket.EAI_AGAIN, True),
        (True, socket.EAI_NONAME, False),
        (False, socket.EAI_AGAIN, False),
        (True, 0, False),
    ],
    ids=["fails", "deleted", "never-resolved", "works"],
)
def test_only_the_failure_of_a_known_name_is_an_outage(was_resolved: bool, error_number: int, is_outage: bool) -> None:
    error_numbers = [error_number, 0] if was_resolved else [error_number]

    def look_up(_: InstanceKey) -> Addresses:
        if number := error_numbers.pop():
            raise socket.gaierror(number, "failure")
        return [(socket.AF_INET, ("192.0.2.1", KEY.port))]

    cache = AddressCache(look_up, lambda: 0)
    if was_resolved:
        assert not cache.lookup_hangs(KEY, timeout_s=30)
    assert cache.is_unresolvable(KEY, 6, lambda: None) is is_outage


@pytest.mark.parametrize(("duration_s", "is_outage"), [(5, False), (7, True)])
def test_slow_lookup_is_an_outage_only_after_the_timeout(duration_s: float, is_outage: bool) -> None:
    responds, times_s = threading.Event(), [0.0]

    def look_up(_: InstanceKey) -> Addresses:
        responds.wait()
        return [(socket.AF_INET, ("192.0.2.1", KEY.port))]

    def pass_time() -> None:
        times_s.append(duration_s)
        if len(times_s) > 2:
            responds.set()

    cache = AddressCache(look_up, lambda: times_s[-1])
    responds.set()
    assert not cache.lookup_hangs(KEY, timeout_s=30)
    responds.clear()
    assert cache.is_unresolvable(KEY, 6, pass_time) is is_outage
    responds.set()


def test_address_outlasts_an_outage_of_dns_while_it_accepts_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        records, now_s = [(socket.AF_INET, server.getsockname())], 0

        def look_up(_: InstanceKey) -> Addresses:
            if records:
                return [records.pop()]
            raise socket.gaierror(socket.EAI_AGAIN, "temporary failure")

        cache = AddressCache(look_up, lambda: now_s)
        for _ in range(10):
            cache.connect(KEY, 30, max_age_s=180).socket.close()
            now_s += 60
        now_s += 180
        with pytest.raises(socket.gaierror):
            cache.connect(KEY, 30, max_age_s=180)


@pytest.mark.parametrize(
    ("accepted_count", "error"),
    [
        pytest.param(0, ConnectionRefusedError, id="dead"),
        pytest.param(2, ConnectionRefusedError, id="dying"),
        pytest.param(ACCEPTED_ATTEMPTS, socket.gaierror, id="alive-for-long"),
    ],
)
def test_last_address_of_a_deleted_name_can_show_a_refusal_but_gives_no_connection(
    accepted_count: int, error: type[OSError]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        records = [(socket.AF_INET, server.getsockname())]

        def look_up(_: InstanceKey) -> Addresses:
            if records:
                return [records.pop()]
            raise socket.gaierror(socket.EAI_NONAME, "unknown")

        cache = AddressCache(look_up)
        cache.resolve(KEY, 30, max_age_s=0)
        with pytest.raises(socket.gaierror):
            cache.connect(KEY, 30, max_age_s=0)
        for _ in range(accepted_count):
            with pytest.raises(socket.gaierror):
                cache.connect(KEY, 30, max_age_s=600)
    with pytest.raises(error):
        cache.connect(KEY, 30, max_age_s=600)


def test_connection_is_refused_only_if_every_address_refuses() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        addresses = [(socket.AF_INET, server.getsockname()) for server in (closed, listening)]
        with open_socket(addresses, 5) as connection:
            assert connection.getpeername() == listening.getsockname()
        with pytest.raises(ConnectionRefusedError):
            open_socket(addresses[:1], 5)


def cache_after_restart(port: int, error_number: int) -> tuple[AddressCache, Instance]:
    """Return a cache whose lookups fail, and the server that discovery has stored."""

    def look_up(_: InstanceKey) -> Addresses:
        raise socket.gaierror(error_number, "no result")

    cache, stored = AddressCache(look_up), Instance(InstanceKey(KEY.host, port), "uuid", addresses=("127.0.0.1",))
    cache.known_server = {stored.key: stored}.get
    return cache, stored


def test_refusal_at_a_stored_address_counts_only_after_the_server_was_identified_there() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        cache, stored = cache_after_restart(server.getsockname()[1], socket.EAI_AGAIN)
        connection, expected = cache.connect(stored.key, 30, max_age_s=60)
        connection.close()
        assert expected is stored
    for is_expected, error in ((False, TimeoutError), (True, ConnectionRefusedError), (False, TimeoutError)):
        cache.note_identity(stored.key, is_expected=is_expected)
        with pytest.raises(error):
            cache.connect(stored.key, 30, max_age_s=60)


def test_stored_address_of_a_deleted_name_is_not_used() -> None:
    cache, stored = cache_after_restart(KEY.port, socket.EAI_NONAME)
    with pytest.raises(socket.gaierror):
        cache.resolve(stored.key, 30, max_age_s=60)


def test_connection_within_a_host_outlasts_the_repetition_of_its_syn() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        start_s = time.monotonic()
        with pytest.raises(TimeoutError):
            open_socket([(socket.AF_INET, full.getsockname())], 1)
        assert time.monotonic() - start_s > 1.2
