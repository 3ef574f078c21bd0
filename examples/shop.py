"""An order that survives crashes: see docs/workflows.md. A file stands for bank, warehouse and mail."""

import os
import time

import tiflow


def book(what):
    """Do something once, as a service does that accepts an idempotency key."""
    key = tiflow.current().key
    with open(os.environ.get("BOOKS", "books.txt"), "a+") as books:
        books.seek(0)
        if key not in books.read().split():
            print(key, what, file=books)
    time.sleep(1)  # time for you to kill something
    return key


@tiflow.task(retries=5)
def charge(customer, cents):
    return book(f"charged {customer} {cents} cents")


@tiflow.task(retries=5)
def refund(payment):
    book(f"refunded {payment}")


@tiflow.task
def reserve(item):
    if item == "unicorn":
        raise LookupError(f"no {item} in stock")
    book(f"reserved {item}")


@tiflow.task(retries=5)
def mail(customer, text):
    book(f"mailed {customer}: {text}")


@tiflow.workflow
def order(customer, item):
    payment = charge(customer, 1200)
    try:
        reserve(item)
        parcel = tiflow.signal("shipped").result(timeout="14d")
    except (LookupError, TimeoutError) as error:
        refund(payment)
        mail(customer, f"sorry, {error}")
        return "refunded"
    mail(customer, f"your parcel is {parcel}")
    return "shipped"
