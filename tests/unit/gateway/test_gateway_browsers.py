"""A page of another site cannot act with the rights of the person who looks at it."""

import pytest

from services.gateway.authentication import problem_of
from services.gateway.http import Request

HOST = "127.0.0.1:14056"
BROWSER = "Mozilla/5.0 (X11)"


def problem(method: str, headers: dict[str, str], *, scheme: str = "http", acts: bool = False) -> str:
    request = Request(method, "/", headers={"host": HOST, **headers})
    return problem_of(request, scheme=scheme, hosts={"db1.example.com"}, acts_on_get=acts)


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        pytest.param("POST", {}, id="curl"),
        pytest.param("POST", {"origin": f"http://{HOST}", "sec-fetch-site": "same-origin"}, id="own-page"),
        pytest.param("GET", {"sec-fetch-site": "cross-site"}, id="link-from-a-chat"),
        pytest.param("GET", {"host": "node1:14056"}, id="name-without-a-dot"),
        pytest.param("GET", {"host": "[::1]:14056"}, id="ipv6"),
        pytest.param("GET", {"host": "db1.example.com:14056"}, id="known-name"),
    ],
)
def test_requests_that_are_accepted(method: str, headers: dict[str, str]) -> None:
    assert problem(method, headers) == ""


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        pytest.param("POST", {"origin": "http://evil.example"}, id="form-of-another-site"),
        pytest.param("POST", {"origin": "null"}, id="sandboxed-frame"),
        pytest.param("POST", {"origin": f"https://{HOST}"}, id="other-scheme"),
        pytest.param("POST", {"sec-fetch-site": "same-site"}, id="another-port-of-this-host"),
        pytest.param("GET", {"host": "evil.example:14056"}, id="name-that-was-made-to-resolve-here"),
        pytest.param("POST", {"host": "evil.example", "origin": "http://evil.example"}, id="its-own-origin"),
    ],
)
def test_requests_that_are_refused(method: str, headers: dict[str, str]) -> None:
    assert problem(method, headers) != ""


@pytest.mark.parametrize(
    ("headers", "accepted"),
    [
        pytest.param({}, True, id="script"),
        pytest.param({"user-agent": BROWSER, "sec-fetch-site": "none"}, True, id="typed-by-a-person"),
        pytest.param({"user-agent": BROWSER, "sec-fetch-site": "cross-site"}, False, id="image-of-another-site"),
        pytest.param({"user-agent": BROWSER}, False, id="browser-that-does-not-say"),
    ],
)
def test_get_that_acts_is_for_programs(headers: dict[str, str], accepted: bool) -> None:
    assert (problem("GET", headers, acts=True) == "") is accepted


def test_certificate_proves_the_name_of_the_host() -> None:
    assert problem("GET", {"host": "any.example.com"}, scheme="https") == ""
