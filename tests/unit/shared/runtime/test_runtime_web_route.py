"""Which proxy leads to a URL. Nothing is connected."""

import pytest

from services.shared.runtime.web_route import WebRoute


@pytest.fixture(autouse=True)
def proxies(monkeypatch):
    monkeypatch.setenv("http_proxy", "proxy.example:3128")
    monkeypatch.setenv("https_proxy", "socks5://me:s3cret@proxy.example:1080")
    monkeypatch.setenv("no_proxy", ".internal.example")


@pytest.mark.parametrize(
    ("url", "first_hop"),
    [
        ("http://chat.example/hook", ("proxy.example", 3128)),
        ("https://power.internal.example/off", ("power.internal.example", 443)),
        ("http://localhost:8080/off", ("localhost", 8080)),
        ("https://[::1]/off", ("::1", 443)),
    ],
)
def test_first_hop(url, first_hop):
    assert WebRoute.to(url).first_hop == first_hop


def test_other_kind_of_proxy_is_refused_without_its_password():
    with pytest.raises(ValueError, match=r"^https_proxy is not http://") as refused:
        WebRoute.to("https://chat.example/hook")
    assert "s3cret" not in str(refused.value)
