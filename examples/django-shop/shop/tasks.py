from django.core.mail import EmailMessage
from django.db import OperationalError
from django.db.models import Sum
from django_tasks import task  # with Django 6: from django.tasks import task

import tiflow
import tiflow.django
from shop.models import Order

PRICE_CENTS = 1_250

mail_server = tiflow.Limit("mail", rate="10/s", concurrency=4)
per_customer = tiflow.Limit("per-customer", concurrency=1, key="customer")


@task(queue_name="mail")
@tiflow.django.options(retries=5, retry_on=[OSError, OperationalError], limit=[mail_server, per_customer])
def send_invoice(customer: str, order_id: int) -> int:
    order = Order.objects.get(id=order_id)
    order.total_cents = order.quantity * PRICE_CENTS
    # A call runs again if its machine is lost. Its key stays the same, so receivers can drop the duplicate.
    headers = {"Message-ID": f"<{tiflow.current().key}@shop.example>"}
    text = f"Please pay {order.total_cents / 100:.2f} EUR."
    EmailMessage(f"Invoice {order.id}", text, to=[customer], headers=headers).send()
    order.save(update_fields=["total_cents"])
    return order.total_cents


@tiflow.task(cron="0 6 * * *", timezone="Europe/Berlin")
def revenue() -> int:
    return Order.objects.aggregate(cents=Sum("total_cents", default=0))["cents"]
