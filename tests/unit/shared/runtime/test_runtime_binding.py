"""Listeners wait for an address that is taken for a moment."""

import socket
import threading
import time

from services.shared.runtime.process import await_free


def test_address_that_is_taken_for_a_moment_is_waited_for() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        began = time.monotonic()
        threading.Timer(0.2, holder.close).start()
        await_free(f"127.0.0.1:{port}")
        assert time.monotonic() - began > 0.1
        with socket.create_server(("127.0.0.1", port)):
            pass


def test_what_is_no_address_of_ours_is_left_to_who_binds_it() -> None:
    await_free("203.0.113.1:14051")
    await_free("no-such-host.invalid:14051")
