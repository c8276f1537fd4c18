import logging
from collections.abc import Callable

from django.http import HttpRequest, HttpResponse, JsonResponse

import pyesdb

STATUS = {
    pyesdb.NotFound: 404,
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,  # the client should retry with the same key
}


class StoreErrors:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        return self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        for kind, status in STATUS.items():
            if isinstance(error, kind):
                logging.getLogger(__name__).info("%s: %s", request.path, error)
                body = {"code": error.code}  # the message may name your servers
                # An event that a newer release wrote is retryable, too.
                return JsonResponse(body, status=503 if error.retryable else status)
        return None  # Django logs it and answers with 500
