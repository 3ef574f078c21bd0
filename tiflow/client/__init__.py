"""The Python client. Import its public names from `tiflow`.

`connect` returns a `client.Client`. `cluster_choice` chooses its cluster, which may be one of the saved `contexts` or
a new `local_cluster`, and `connection` manages its lifetime.

To start a job, `by_name` describes the call of a deployed function, and `starting` and `submission` describe all
other work. `start_batches` collects the jobs, and `start_streams` sends them. The caller receives a `job.Job`.

    results, outcomes, large_results  read the results of a job
    logs, files, published            read its output, its output files and its published values
    signals                           sends signals and requests to a workflow
    job_list, job_waiter              list jobs, and wait for many jobs at once
    attempt_values                    sends the checkpoints and the published values of a running task
    calls/                            `submit` and `map`, with their futures
    shipping/                         uploads code, files, packages and large values
    workflows/                        checks and submits workflows
    apps/, schedules, admin/          manage apps, schedules and the cluster
    display/, doctor/                 show progress, and diagnose a cluster

`tiflow.rpc` finds the leader, repeats unanswered requests and remembers outages.
"""
