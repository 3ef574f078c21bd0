"""The Python client. Import its public names from `tiflow`.

`connect` returns a `client.Client`, whose lifetime `connection` manages. The folders follow what users do:

    connecting/  choose a cluster or start a local one, and find the current connection
    starting/    `start`, `start_many` and `start_map`
    jobs/        `Job`: wait for a job, read its results, and change it
    futures/     `submit`, `map` and executors, with their futures
    shipping/    upload code, files, packages and large values
    apps/        deploy and manage apps
    admin/       manage schedules, limits, tokens and the cluster, and diagnose it

All of them reach the cluster through `Client.services`, which is defined in `cluster/`. `display/` shows progress.
"""

from tiflow.compat import pickled_names

pickled_names.register()
