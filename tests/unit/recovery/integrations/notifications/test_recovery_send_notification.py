"""Messages to people contain texts of servers, which may be hostile."""

import asyncio
import json
import os
import sys
from typing import Any

from lab.nodes.receivers import message_receiver
from services.recovery.integrations.notifications.send import VARIABLE


async def test_text_of_a_server_is_no_markup_for_the_reader() -> None:
    received: list[dict[str, Any]] = []
    async with message_receiver(received) as port:
        message = {
            "url": f"json://127.0.0.1:{port}/?format=html",
            "title": "shop: failover failed",
            "body": "db1:3306: <a href='http://evil.example'>sign in</a>",
            "type": "failure",
        }
        program = (sys.executable, "-m", "services.recovery.integrations.notifications.send")
        process = await asyncio.create_subprocess_exec(*program, env={**os.environ, VARIABLE: json.dumps(message)})
        assert await process.wait() == 0
    assert "evil.example" in received[0]["message"]
    assert "<a" not in received[0]["message"]
