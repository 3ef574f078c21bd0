import time
from pathlib import Path

from django.http import HttpResponse
from django.urls import path
from tasks import ship


def place_order(request):
    order = str(time.time_ns())
    Path("/marks/requested", order).touch()
    try:
        ship.delay(order)
    except Exception as error:
        Path("/marks/raised", order).write_text(repr(error))
        raise
    Path("/marks/returned", order).touch()
    return HttpResponse(status=202)


urlpatterns = [path("orders", place_order)]
