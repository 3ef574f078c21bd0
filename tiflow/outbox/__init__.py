"""The transactional outbox, which `tiflow.sqlalchemy` and `tiflow.django.outbox` adapt to their libraries.

A call is written as a signed row in the application's own transaction. Two parties turn rows into jobs. The relay is
a thread of the writing process, which makes one attempt right after the commit. The sweeper is a scheduled task of
the app, which starts whatever is left. Only the sweeper is needed for correctness.

Both read a row from the database before they start its job, so a row that was rolled back never starts. Both delete
the row only after the job exists. They take no locks: if both start a row, the job's id makes the second start a
repeat. The receipt of the start does the same for a job that was deleted early. The cluster keeps neither forever, so
a row records when it may first have become a job, and is refused if the cluster has dropped receipts of that time.

Whoever has the key could make the sweeper load a pickle. By default, an outbox is therefore data only: it writes and
loads no pickles, and asks the masters to treat its starts as if they came from the role `caller`.

    rows              the row, its signature, and the interface of a table
    writing           checks a call and turns it into a row, without a cluster
    celery_messages   does the same for a Celery message, and finds the function that runs the message
    delivery          starts the jobs of some rows, and deletes those rows
    relay             the thread that delivers after a commit
    sweeper           the tasks that a deploy adds to the app

Workers import this package with the app. `delivery` and `celery_messages` load the client, and `celery_messages` also
needs Celery, so both are imported late.
"""
