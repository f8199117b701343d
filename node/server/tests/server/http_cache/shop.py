"""A Django application that describes each request as it sees it."""

import hashlib
import ipaddress
import sys

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponseForbidden, HttpResponseRedirect, JsonResponse
from django.urls import re_path

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATA_UPLOAD_MAX_MEMORY_SIZE=None,
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
)


def describe(request):
    print("began", request.path, file=sys.stderr, flush=True)
    if request.path == "/internal":
        client = request.headers.get("X-Forwarded-For", request.META["REMOTE_ADDR"]).split(", ")[0]
        if not ipaddress.ip_address(client).is_private:
            return HttpResponseForbidden()
    if "to" in request.GET:
        response = HttpResponseRedirect(request.build_absolute_uri(request.GET["to"]))
    else:
        seen = {
            "method": request.method,
            "target": request.META["RAW_URI"],
            "scheme": request.scheme,
            "headers": {name.lower(): value for name, value in request.headers.items()},
            "length": len(request.body),
            "hash": hashlib.sha256(request.body).hexdigest(),
        }
        response = JsonResponse(seen, json_dumps_params={"sort_keys": True})
    print("executed", request.path, file=sys.stderr, flush=True)
    response["Content-Length"] = len(response.content)
    if "shared" in request.GET:
        response["Cache-Control"] = "max-age=600"
    else:
        response.set_cookie("a", "1")
        response.set_cookie("b", "2")
    return response


urlpatterns = [re_path("", describe)]
application = get_wsgi_application()
