"""A mail backend for the Django example. It records when each call runs, without any help from tiflow."""

import os
import time
import uuid

from django.conf import settings
from django.core.mail.backends.base import BaseEmailBackend

VERSION = 0  # the test changes this line before each deploy
TICKS = 3


class Backend(BaseEmailBackend):
    def send_messages(self, messages):
        """Append a line at the start, at the end and in between, so that a killed call leaves its interval, too."""
        (message,) = messages
        call = f"{uuid.uuid4().hex} {message.to[0]} {message.subject.split()[-1]} {VERSION}"
        with open(settings.DATA_DIR / "record", "ab", buffering=0) as record:
            for tick in range(TICKS + 1):
                while tick and message.to[0].startswith("held") and not (settings.DATA_DIR / "release").exists():
                    time.sleep(0.01)
                if tick:
                    time.sleep(float(os.environ["MAIL_S"]) / TICKS)
                record.write(f"{time.monotonic()} {call}\n".encode())
        return 1
