"""The handlers of client requests.

Each request is a class in `tiflow.rpc.api`. `handlers.py` maps every class to a method of a service, and each service
has the handlers for one noun: jobs, calls, schedules, projects, executors, masters, tokens and so on. To add a
request, declare its class, write the method, and add a row to `handlers.py`.

A handler has the form `async def cancel_job(self, request, caller)`. When it runs, `tiflow.master.server.requests`
has already checked the caller's role, and `authorization.py` has checked that the caller may use the job's project.
Job ids and schedule names arrive as keys, which include their project (`tiflow.spec.names`). Starts arrive in
batches, so their handler in `starts.py` calls `authorization.py` itself, once for each job.

Handlers follow three rules:

- A handler that reads calls `Context.read`, which waits for a Raft barrier. So an answer is never older than its
  request, unless the caller has asked for a stale answer.
- A handler that writes proposes an action, and returns when its entry has been applied. It never changes the state
  itself. Requests carry tokens or uids, so a client can repeat a request whose outcome is unknown.
- If this master has lost the leadership, `Context.leader` raises `NotLeader`, and the router forwards the request.
"""
