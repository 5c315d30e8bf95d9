"""A program that sends one message, given as JSON in `PRIMACY_NOTIFICATION`.

A separate process, because the library needs a second of CPU to load, which a failover must not wait for. It keeps
the normal priority: with a lower one, it does not finish within its timeout on a busy host.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Final

VARIABLE: Final = "PRIMACY_NOTIFICATION"


def main() -> int:
    import apprise

    message = json.loads(os.environ.pop(VARIABLE))
    sender = apprise.Apprise()
    if not sender.add(message["url"]):
        sys.stderr.write("the URL is not one that Apprise knows\n")
        return 1
    # Plain text, so that what a server says, such as an error, is no HTML or Markdown for the reader.
    plain = apprise.NotifyFormat.TEXT
    sent = sender.notify(title=message["title"], body=message["body"], notify_type=message["type"], body_format=plain)
    return 0 if sent else 1


if __name__ == "__main__":
    sys.exit(main())
