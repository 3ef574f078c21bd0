"""No other module imports this one, so the version must tell its workers to."""

import os
from contextlib import contextmanager

import tiflow


class Mark(tiflow.Middleware):
    @contextmanager
    def around(self, attempt):
        os.environ["SEEN_BY_MIDDLEWARE"] = tiflow.current().key
        yield


tiflow.use(Mark())
