"""The program that passes one message to Apprise. `delivery` starts it.

It reads a JSON object from stdin, with `url` and the fields of a `Message`. Without a message, it only checks the
URL. If something fails, it prints the reason and exits with 1.
"""

import io
import json
import logging
import signal
import sys

LIFE_S_MAX = 60  #: ends the process if its master was killed
REASON_CHARS_MAX = 8_000  #: fits into a pipe, which the master reads only after this process has ended


def _deliver(order: dict[str, str]) -> str:
    """Send the message in `order`, or only check the URL if there is no body. Return the error, or ""."""
    import apprise

    warnings = io.StringIO()  # Apprise returns only whether it has succeeded, and logs the reason
    logger = logging.getLogger("apprise")
    logger.setLevel(logging.WARNING)
    logger.addHandler(logging.StreamHandler(warnings))

    services = apprise.Apprise()
    if not services.add([order["url"]]):
        return f"Apprise does not accept this URL: {warnings.getvalue()}"
    if "body" not in order:
        return ""
    kind = apprise.NotifyType(order["kind"])
    if services.notify(order["body"], order["title"], kind, body_format=apprise.NotifyFormat.TEXT):
        return ""
    return warnings.getvalue() or "Apprise could not deliver the message"


def main() -> int:
    signal.alarm(LIFE_S_MAX)
    try:
        reason = _deliver(json.load(sys.stdin))
    except Exception as error:  # noqa: BLE001  the services of Apprise may raise anything
        reason = f"{type(error).__name__}: {error}"
    sys.stdout.buffer.write(reason[:REASON_CHARS_MAX].encode(errors="replace"))
    return 1 if reason else 0


if __name__ == "__main__":
    sys.exit(main())
