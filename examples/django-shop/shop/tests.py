from unittest import mock

from django.core import mail
from django.test import TestCase

from shop.tasks import revenue
from tiflow.testing import eager


class OrderTests(TestCase):
    def setUp(self):
        self.enterContext(eager(role="caller"))  # the role of the web server in production

    def order(self):
        with self.captureOnCommitCallbacks(execute=True):  # a TestCase never commits
            placed = self.client.post("/orders", {"customer": "ada@example.com", "quantity": 2})
        return self.client.get(f"/orders/{placed.json()['order']}").json()

    def test_an_order_gets_an_invoice(self):
        self.assertEqual(self.order(), {"invoice": "SUCCESSFUL", "errors": [], "total_cents": 2_500})
        self.assertEqual([message.to for message in mail.outbox], [["ada@example.com"]])
        self.assertEqual(revenue.start().result(), 2_500)

    def test_sending_is_retried_while_the_mail_server_is_down(self):
        outage = mock.patch("django.core.mail.EmailMessage.send", side_effect=ConnectionError)
        with outage as send, self.assertLogs("django_tasks", "ERROR"):  # with Django 6: "django.tasks"
            self.assertEqual(self.order(), {"invoice": "FAILED", "errors": ["builtins.ConnectionError"]})
        self.assertEqual(send.call_count, 6)
