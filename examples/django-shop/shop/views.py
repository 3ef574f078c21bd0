from django import forms
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_GET, require_POST

from shop.models import Order
from shop.tasks import send_invoice
from tiflow.django import start_on_commit


class OrderForm(forms.Form):
    customer = forms.EmailField()
    quantity = forms.IntegerField(min_value=1, max_value=1_000)


@require_POST
def place_order(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():  # the order and the call are committed together
        order = Order.objects.create(**form.cleaned_data)
        order.invoice_id = start_on_commit(send_invoice, order.customer, order.id)
        order.save(update_fields=["invoice_id"])
    return JsonResponse({"order": order.id, "invoice": order.invoice_id}, status=202)


@require_GET
def show_order(request, order_id):
    order = get_object_or_404(Order, id=order_id)
    invoice = send_invoice.get_result(order.invoice_id)
    answer = {"invoice": invoice.status, "errors": [error.exception_class_path for error in invoice.errors]}
    if invoice.status == "SUCCESSFUL":
        answer["total_cents"] = invoice.return_value
    return JsonResponse(answer)
