"""The cluster and the app that a broker URL names."""

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import msgpack

from tiflow.base.values import suggest
from tiflow.celery.catalog import Catalog
from tiflow.client.by_name import NamedFunction
from tiflow.client.client import Client
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from tiflow.python.previews import Described
from tiflow.rpc.api.apps import GetCatalog
from tiflow.spec import names
from tiflow.spec.deployed.apps import check_app_name
from tiflow.spec.deployed.call_options import check_caller_options
from tiflow.views.records import JobInfo

CATALOG_AGE_S_MAX = 5.0  #: a sender follows a new table of queues after this time
_PARAMETERS = ("masters", "project", "timeout")
_PAGE_JOBS = 1_000


class Broker:
    """All connections of a process with one URL share this object. Thread-safe, and usable after a fork."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        app = parts.netloc.rpartition("@")[2] + parts.path.rstrip("/")
        check_app_name("the APP in the broker URL tiflow://APP", app)
        given: dict[str, Any] = dict(parse_qsl(parts.query))
        for key in given:
            if key not in _PARAMETERS:
                raise InvalidArgument(f"broker URL: unknown parameter {key}; {suggest(key, _PARAMETERS)}")
        self._project = given.pop("project", "")
        self.app = names.qualified(app, self._project)
        token = unquote(parts.password or "")
        self.client = Client(given.pop("masters", None), token=token, _is_of_app=True, **given)
        self._catalog: Catalog | None = None
        self._fetched_s = -math.inf

    def catalog(self, *, refresh: bool = False) -> Catalog:
        """Return the catalog of the current version. Raises NotFound if the app is not deployed."""
        if refresh or self._catalog is None or time.monotonic() - self._fetched_s > CATALOG_AGE_S_MAX:
            self.client._masters.refuse_in_outage()  # this read is part of a start, which must fail quickly
            data = self.client._masters.call(GetCatalog(self.app))
            if not data:
                raise FailedPrecondition(
                    f'app {self.app} has no Celery tasks; add celery = "shop.celery:app" to [tool.tiflow], and deploy'
                )
            self._catalog = msgpack.decode(data, type=Catalog)
            self._fetched_s = time.monotonic()
        return self._catalog

    def start(self, function: str, argument: object, options: dict[str, Any], texts: Described | None = None) -> None:
        """Start a job, unless a job with its `id` exists."""
        options = check_caller_options(options)
        named = NamedFunction(self.client, f"{self.app}/{function}", options, _texts=texts, _inherits=False)
        with suppress(AlreadyExists):
            named.start(argument)

    def has_job(self, job_id: str) -> bool:
        try:
            self.client.job(names.qualified(job_id, self._project))
        except NotFound:
            return False
        return True

    def jobs(self, labels: dict[str, str], states: tuple[str, ...] = ()) -> Iterator[JobInfo]:
        """Yield the app's jobs that have these labels."""
        prefix = f"{names.bare(self.app)}/"
        before_uid = 0
        while True:
            page = self.client.jobs(
                labels=labels, state=states, project=self._project, limit=_PAGE_JOBS, before_uid=before_uid
            )
            for job in page:
                is_of_project = self._project or job.id == names.bare(job.id)  # other projects' ids have a prefix
                if is_of_project and names.bare(job.function).startswith(prefix):
                    yield job
            if not page.next:
                return
            before_uid = page.next


broker_for = cache(Broker)
