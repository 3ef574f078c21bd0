"""Runs an unchanged Celery application. See decisions/celery.md.

Celery still builds each message, traces each task and stores each result, so retries, canvases, signals and base
classes are Celery's own code. This package replaces the broker, the worker's processes and, optionally, beat. Each
Celery task is a function of the app, and each message is a job.

In a process that sends tasks, `transport` is the kombu transport behind ``tiflow://APP``. It passes tasks to
`sending`, and remote commands to `remote_control`. `broker` holds the connection and the app's `catalog`, from which
a sender learns the deployed tasks and the options of their queues. `messages` encodes the argument of a job, and
`previews` makes it readable. For monitoring, `queues` counts, lists and purges messages, and `nodes` finds the
executors that answer in place of workers.
`groups` sends the members of a group in batches, and `capturing` keeps messages back for an outbox.

In a worker process, importing `functions` loads the application (`worker`, `bootsteps`), and defines the functions of
its tasks and of its schedules (`beat`, `beat_schedules`). `attempts` gives each message to Celery's `Request`, which
runs it in `pool`. If a job ends where Celery cannot see it, as after a crash, `aborts` tells Celery in a job of its
own. During a deploy, `deploy_checks` names what cannot work. `no_backend` refuses tiflow as a result backend.
`waits` frees the slot of a task that waits for a result. `threads` separates the tasks of a queue with
`calls_per_worker`.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["tiflow"] = "tiflow.celery.transport:Transport"

#: The value of the entry point that makes kombu import this package: no encoder, no decoder, and an unused content
#: type. Every program that uses kombu loads it, so this file must import nothing else.
NO_SERIALIZER = (None, None, "application/x-tiflow")
