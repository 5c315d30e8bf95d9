"""How every gRPC channel connects, also one that a library opens."""

import os


def connection_options() -> tuple[tuple[str, int], ...]:
    """Return the channel arguments that replace gRPC's defaults."""
    return (
        # `http_proxy` and `https_proxy` are meant for the internet, and such a proxy must not be able to prevent a
        # failover. Only `grpc_proxy`, which gRPC prefers to both, is meant for these connections.
        ("grpc.enable_http_proxy", int(bool(os.environ.get("grpc_proxy")))),  # noqa: SIM112
        ("grpc.initial_reconnect_backoff_ms", 50),
        # The default is two minutes, for which a server that returns after a long outage would stay unreachable.
        ("grpc.max_reconnect_backoff_ms", 1_000),
        # The default is 30 s, for which a pod that returns at another address would stay unreachable.
        ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    )
