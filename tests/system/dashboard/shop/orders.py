"""An app with the kinds of work that the screenshots show. The sleeps stand for real work."""

import datetime
import time
from typing import Literal

import tiflow

mail_server = tiflow.Limit("mail", rate="1/s", concurrency=4)
per_customer = tiflow.Limit("per-customer", concurrency=1, key="customer")


@tiflow.task
def list_regions(day: datetime.date) -> list[str]:
    time.sleep(0.4)
    return ["eu", "us", "asia", "latam"]


@tiflow.task
def extract(region: str, day: datetime.date) -> dict[str, int]:
    time.sleep(0.3 + len(region) / 8)
    return {"day": day.day, "rows": 1_200 * len(region)}


@tiflow.task(retries=2, backoff="500ms")
def transform(region: str, orders: dict[str, int]) -> int:
    print(f"reading {orders['rows']} orders of {region}")
    time.sleep(0.6)
    if region == "asia" and orders["day"] % 8 == 1:
        raise ValueError("could not convert amount '12,50' in row 1841")
    return orders["rows"]


@tiflow.task
def load(parts: list[int]) -> int:
    time.sleep(0.3)
    return sum(parts)


@tiflow.workflow(cron="30 2 * * *", timezone="Europe/Berlin", overlap="allow")
def nightly(day: datetime.date = tiflow.SCHEDULED) -> int:
    """Load the orders of one day into the warehouse."""
    regions = list_regions(day)
    tiflow.sleep(1)
    parts = [transform.submit(region, extract.submit(region, day)) for region in regions]
    return load.submit(parts).result()


@tiflow.task
def thumbnail(product: int) -> int:
    if product % 9_973 == 411:
        raise OSError(f"cannot identify image file 'products/{product}.png'")
    return 1


@tiflow.workflow
def catalog(products: int = 100) -> int:
    """Make a thumbnail for each product, and publish them after an approval."""
    count = load(tiflow.gather(thumbnail.map(range(products))))
    tiflow.signal("approved").result(timeout="2d")
    return count


@tiflow.task(retries=1, limit=[mail_server, per_customer])
def send_invoice(customer: str, order: int, language: Literal["en", "de"] = "en", copy: bool = False) -> str:
    """Send the invoice of an order by mail."""
    time.sleep(0.2)
    if order % 11 == 5:
        raise ConnectionError(f"the mailbox of order {order} is full")
    return f"invoice-{order}.pdf"
