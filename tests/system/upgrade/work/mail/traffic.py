"""A web server that uses only the API of the previous release, repeats no request, and exits at the first error.

For each line of its input, it waits until each kind of request has succeeded again, and then prints a line. At the
end of its input, it finishes all work, and prints the names that the book must contain.
"""

import os
import sys
import threading
import traceback
from collections import Counter

import mail
from sqlalchemy.orm import Session

import tiflow
from tests.support.cluster import eventually

WAIT_S = 300
BACKLOG = 1_000
DOOMED = {"doomed": "yes"}  #: the labels of the jobs that are meant to fail
expected = []
completed = Counter()
stopping = threading.Event()


def small(name):
    assert mail.send.start(name).result(WAIT_S) == (name, b"")
    expected.append(name)


def large(name):
    attachment = os.urandom(100_000)
    assert mail.send.start(name, attachment).result(WAIT_S) == (name, attachment)
    expected.append(name)


def unread(name):
    mail.send.start(name)
    expected.append(name)


def at_most_once(name):
    assert mail.charge.start(name).result(WAIT_S) == name
    expected.append(name)


def workflow(name):
    answer(mail.conversation.start(name), name)


def answer(job, name):
    job.signal("answer", "yes")
    assert job.result(WAIT_S) == f"{name}/yes"
    expected.extend([f"{name}/question", f"{name}/yes"])


def outbox(name):
    with Session(mail.engine) as session:
        mail.outbox.start(session, mail.send, f"{name}/discarded")
        session.rollback()
        mail.outbox.start(session, mail.send, name)
        session.commit()
    expected.append(name)


def celery(name):
    chain = mail.notify.si(f"{name}/first") | mail.notify.si(f"{name}/second")
    chain.delay()
    expected.extend([f"{name}/first", f"{name}/second"])


def snooze(name):
    assert mail.poll.start(name).result(WAIT_S) == name
    expected.append(name)


def command(name):
    tiflow.command(["sh", "-c", f"echo {name} >>$BOOK"]).start().result(WAIT_S)
    expected.append(name)


def failing_command(name):
    failure = failure_of(tiflow.command(["sh", "-c", f"echo {name} >>$BOOK; exit 7"]))
    assert failure.exit_code == 7, failure
    expected.append(name)


def timeout(name):
    for task in mail.hang, tiflow.command(["sleep", "3600"], timeout=0.3):
        failure = failure_of(task)
        assert (failure.error, failure.exit_code) == ("timed out after 0.3 s", 0), (name, failure)


def failure_of(task):
    try:
        task.options(labels=DOOMED).start().result(WAIT_S)
    except tiflow.TaskFailed as failure:
        return failure
    raise AssertionError(f"{task} has succeeded")


REQUESTS = (small, large, unread, at_most_once, workflow, outbox, celery, snooze, command, failing_command, timeout)


def repeat(request):
    while not stopping.wait(0.2):
        request(f"{request.__name__}/{completed[request]}")
        completed[request] += 1


def exit_at_once(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def wait_for_each_request():
    before = completed.copy()
    eventually(lambda: all(completed[request] >= before[request] + 3 for request in REQUESTS), WAIT_S)


def main():
    first = mail.send.start("first")
    first.wait(WAIT_S)
    backlog = {name: mail.archive.start(name) for name in (f"backlog/{number}" for number in range(BACKLOG))}
    waiting = {name: mail.conversation.start(name) for name in (f"waiting/{number}" for number in range(30))}
    threading.excepthook = exit_at_once
    threads = [threading.Thread(target=repeat, args=[request], daemon=True) for request in REQUESTS]
    for thread in threads:
        thread.start()

    for _ in sys.stdin:
        wait_for_each_request()
        name, job = waiting.popitem()
        answer(job, name)
        assert b"".join(chunk.data for chunk in first.logs()) == b"sent first\n"
        print(tiflow.__version__, flush=True)

    stopping.set()
    for thread in threads:
        thread.join()
    mail.HURRY.touch()
    for name, job in waiting.items():
        answer(job, name)
    assert [job.result(WAIT_S) for job in backlog.values()] == list(backlog)
    print("first", *backlog, *expected)


if __name__ == "__main__":
    main()
