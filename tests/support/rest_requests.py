"""An example request for each route of the REST API."""

import re

from tests.support.rest import WAITS
from tiflow.web.routes import ROUTES

#: a request to each route that changes nothing
EACH = [(route.method, re.sub(r"{\w+}", "none", route.path)) for route in ROUTES]
BODIES = {"leader/resign": {"to": "none"}, "jobs": WAITS | {"project": "missing"}}
