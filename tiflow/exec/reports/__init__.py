"""Makes sure that the leader learns how tasks have ended, even if the session breaks or the agent dies.

Normally the session sends the reports in the agent's report queue, and the leader acknowledges them once they are
committed. The agent process also writes each report to a file, the report spool, before sending it.

If the agent dies, the supervisor kills all tasks and then becomes the reporter process. The reporter sends the
spool, and the outcomes that the agent had not read yet, and says goodbye, so that the leader need not wait
for the lease. If that fails, too, the next agent on the same data directory sends the spool before it registers.

    spool          the uncommitted reports, on disk
    reporter       the process that sends the final report
    salvage        in the reporter: recovers outcomes from the supervisor and from the memory of worker processes
    convert        converts reports to protobuf
    progress       collects the progress and resource usage of running tasks; unlike outcomes, both may be lost
"""
