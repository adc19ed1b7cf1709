"""Three views, which use the session, the cache, a feature flag and a task."""

from django.core.cache import cache
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from kvorum.integrations.django import get_flags
from mysite.tasks import write_invoice


def home(request: HttpRequest) -> JsonResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    price = cache.get_or_set("price:tea", lambda: 4, timeout=60)
    if get_flags().is_enabled("sale", default=False):
        price /= 2
    return JsonResponse({"visits": request.session["visits"], "price": price})


@csrf_exempt  # only so that curl can order
@require_POST
def order(request: HttpRequest, cups: int) -> JsonResponse:
    request.session["order"] = write_invoice.enqueue(cups).id
    return JsonResponse({"id": request.session["order"]}, status=202)


def invoice(request: HttpRequest) -> JsonResponse:
    result = write_invoice.get_result(request.session["order"])
    number = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "number": number})


urlpatterns = [
    path("", home),
    path("order/<int:cups>", order),
    path("invoice", invoice),
]
