"""Connections that end are told of once; what is said over those that live wakes nobody."""

import asyncio
import socket

from lab.eventually import eventually
from services.discovery.probe.idle_watch import IdleWatch


async def test_end_is_told_once_and_again_to_who_begins_to_watch_what_has_ended() -> None:
    told: list[str] = []
    watch: IdleWatch[str] = IdleWatch(asyncio.get_running_loop(), lambda owner, _: told.append(owner), lambda _: None)
    (talks, talker), (ends, ender) = socket.socketpair(), socket.socketpair()
    with talks, talker, ends:
        watch.add(talks.fileno(), "talks")
        watch.add(ends.fileno(), "ends")
        talker.send(b"an answer")
        ender.send(b"why I hang up")
        ender.close()
        await eventually(lambda: told, within=10)
        assert told == ["ends"]
        assert ends.recv(100) == b"why I hang up"
        watch.add(ends.fileno(), "again")
        await eventually(lambda: len(told) == 2, within=10)
        assert told == ["ends", "again"]
        watch.drop(talks.fileno())
        watch.drop(talks.fileno())
        talker.close()
        watch.add(ends.fileno(), "last")
        await eventually(lambda: "last" in told, within=10)
        assert "talks" not in told
    watch.close()
