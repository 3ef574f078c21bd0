"""An inbox for each user, which ends when it is idle, while executors and the leader are killed."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster, eventually

CONFIG = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
LONG_S = 90 * SLOWDOWN


def test_an_inbox_for_each_user_loses_no_message(new_cluster: Callable[..., Cluster]):
    @tiflow.workflow
    def inbox(user):
        messages = []
        while True:
            try:
                messages.append(tiflow.signal("message").result(timeout=0.05))
            except TimeoutError:
                return messages

    @tiflow.workflow
    def counter():
        tiflow.signal("open").result()
        for number in (1, 2):
            tiflow.request("next").result().reply(number)

    def send(user, text):
        return inbox.options(unique=f"inbox-{user}", signal=("message", text), labels={"user": user}).start(user)

    cluster = new_cluster(master_config=CONFIG)
    with tiflow.connect(cluster.master_addrs) as client, ThreadPoolExecutor() as threads:
        asked = counter.start()
        answer = threads.submit(asked.ask, "next", key="first", timeout=LONG_S)
        eventually(lambda: asked.info(details=True).steps.signals)
        for number in range(40):
            jobs = [send(user, number) for user in ("ada", "bob")]
            if number % 10 == 0:  # the next message finds no run
                jobs[0].wait(LONG_S)
            if number in (5, 25):
                cluster.restart(cluster.executors[number // 20])
            if number == 15:
                cluster.restart(cluster.wait_leader())

        asked.signal("open")
        assert (answer.result(), asked.ask("next", key="first"), asked.ask("next")) == (1, 1, 2)
        eventually(lambda: all(job.ended for job in client.jobs()), within_s=LONG_S)
        for user in ("ada", "bob"):
            runs = [client.job(job.id).result() for job in reversed(client.jobs(labels={"user": user}))]
            assert [text for messages in runs for text in messages] == list(range(40))
