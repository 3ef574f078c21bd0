"""HTTP: the REST API and the dashboard of a master, and the probes and metrics of masters and executors.

A request to a master passes these modules in order:

1. `server` accepts the connection, limits its time and its input, and lets uvicorn parse it.
2. `monitoring` counts the request. That module also has the routes /healthz, /readyz and /metrics.
3. `guard` refuses requests that another web site has made a browser send.
4. `router` finds the route, and `tiflow.master.auth.web_gate` checks the caller. A browser sends its token as the
   `session` of the dashboard.
5. `route` decodes the parameters, calls the handler, and encodes its answer. `errors` turns errors into responses.

`routes` is the table of the REST API, with one row for each route. `openapi` and docs/rest.md are generated from it.
Its handlers do not read the state. They send the same requests as a gRPC client (`tiflow.rpc.api`), through
the `MasterApi` protocol, so both APIs share their checks and their forwarding to the leader.

A handler that does more than pass on a request is in `handlers/`. `engine` adds the fields of the TiDB
tiflow engine's API. `members` forwards requests to job masters and workers, and `dashboard` serves the files in
static/, with the `panels` that job types add.
"""
