from django.db import models


class Order(models.Model):
    customer = models.EmailField()
    quantity = models.PositiveIntegerField()
    placed_at = models.DateTimeField(auto_now_add=True)
    invoice_id = models.CharField(max_length=64)  # the id of the task result
    total_cents = models.PositiveIntegerField(null=True)  # set when the invoice was sent
