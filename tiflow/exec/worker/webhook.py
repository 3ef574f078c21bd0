"""The task that delivers a notification to a URL. It runs in a worker process, like the function of any job.

The URL may be a secret, so errors contain neither the URL nor the body of the answer, which may repeat it.
"""

import html
import json
import os
from base64 import b64encode
from http.client import HTTPException
from urllib.error import HTTPError, URLError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from tiflow import __version__
from tiflow.spec.follow_ups import EVENT_VARIABLE, URL_VARIABLE, is_url

TIMEOUT_S = 10.0  #: short, because the request occupies a slot


class NotDelivered(Exception):
    """The receiver has not confirmed the notification."""


class _NoRedirects(HTTPRedirectHandler):
    """Refuses redirects. urllib would follow them with a GET without the body, which would look like a delivery."""

    def http_error_302(self, *_args: object) -> None:
        return None

    http_error_301 = http_error_303 = http_error_307 = http_error_308 = http_error_302  # type: ignore[assignment]


def post(item: str | int) -> None:
    """Send the event of this job. `item` is the URL, unless that is a secret. Raises NotDelivered."""
    url = item if isinstance(item, str) else os.environ[URL_VARIABLE].strip()
    if not is_url(url):
        raise NotDelivered("the secret is not an http or https URL; replace it with `tiflow secret put`")
    try:
        build_opener(_NoRedirects).open(_request(url), timeout=TIMEOUT_S).close()
    except HTTPError as error:
        error.close()
        raise NotDelivered(f"the receiver answered with HTTP status {error.code}") from None
    except (HTTPException, ValueError) as error:
        raise NotDelivered(f"the answer of the receiver is not HTTP ({type(error).__name__})") from None
    except OSError as error:
        reason = error.reason if isinstance(error, URLError) else error
        raise NotDelivered(f"the receiver cannot be reached: {reason}") from None


def _request(url: str) -> Request:
    event = json.loads(os.environ[EVENT_VARIABLE])
    event["text"] = html.escape(event["text"], quote=False)  # chats read <…> as a link or a mention
    headers = {
        "Content-Type": "application/json",
        "User-Agent": f"tiflow/{__version__}",
        "Idempotency-Key": event["delivery_id"],
    }
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    if login:
        headers["Authorization"] = f"Basic {b64encode(unquote(login).encode()).decode()}"
    return Request(parts._replace(netloc=host).geturl(), json.dumps(event).encode(), headers)
