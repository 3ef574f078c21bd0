"""Starts a task and a workflow. If no cluster is running or configured, this script starts a temporary one."""

import tiflow


@tiflow.task(retries=3, timeout="30s")
def charge(customer, cents):
    return f"charged {customer} {cents} cents"


@tiflow.workflow
def order(customer):
    receipt = charge(customer, 1200)  # once recorded, a step is not repeated
    parcel = tiflow.signal("shipped").result()  # can wait for weeks
    return f"{receipt} for parcel {parcel}"


with tiflow.connect():  # connects to your cluster, or starts a local one
    charge.start("bob", 500)  # a background task, on disk when start returns
    job = order.start("ada")  # a workflow, which continues after a crash
    job.signal("shipped", 7)
    print(job.result())
